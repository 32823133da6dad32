//! Eureka's two formats. Its XML has the structure of its JSON: a key with `@` is an attribute,
//! and the key `$` is the text of an element.

use std::io::{self, Write};

use http::HeaderMap;
use http::header::ACCEPT;
use quick_xml::escape::unescape;
use quick_xml::events::{BytesEnd, BytesStart, BytesText, Event};
use quick_xml::{Reader, Writer};
use serde::Serialize;
use serde_json::{Map, Value};

/// An instance has at most four levels of elements.
const DEPTH_MAX: usize = 8;

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum Format {
    Json,
    Xml,
}

impl Format {
    /// As Eureka's own server does, this chooses XML unless the client names JSON.
    pub(super) fn accepted(headers: &HeaderMap) -> Format {
        let mut accepted = headers
            .get_all(ACCEPT)
            .iter()
            .flat_map(|value| value.to_str());
        if accepted.any(|value| value.contains("json")) {
            Format::Json
        } else {
            Format::Xml
        }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Format::Json => "application/json",
            Format::Xml => "application/xml",
        }
    }

    /// Writes a document whose root has this name.
    pub(super) fn write(
        self,
        root: &str,
        content: &impl Serialize,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        match self {
            Format::Json => Ok(serde_json::to_writer(
                output,
                &serde_json::json!({ root: content }),
            )?),
            Format::Xml => {
                let content = serde_json::to_value(content)?;
                write_element(&mut Writer::new(output), root, &content)
            }
        }
    }
}

/// Leaves out each key that is no XML name. Metadata can have such keys, and one of them would make
/// the whole list unreadable.
fn write_element(writer: &mut Writer<&mut dyn Write>, name: &str, value: &Value) -> io::Result<()> {
    let mut start = BytesStart::new(name);
    match value {
        Value::Array(items) => {
            return items
                .iter()
                .try_for_each(|item| write_element(writer, name, item));
        }
        Value::Object(fields) => {
            for (key, value) in fields {
                if let Some(key) = key.strip_prefix('@').filter(|key| is_name(key)) {
                    start.push_attribute((key, text(value).as_str()));
                }
            }
            writer.write_event(Event::Start(start))?;
            for (key, value) in fields {
                if key == "$" {
                    writer.write_event(Event::Text(BytesText::new(&text(value))))?;
                } else if is_name(key) {
                    write_element(writer, key, value)?;
                }
            }
        }
        value => {
            writer.write_event(Event::Start(start))?;
            writer.write_event(Event::Text(BytesText::new(&text(value))))?;
        }
    }
    writer.write_event(Event::End(BytesEnd::new(name)))
}

/// A colon is left out, because parsers would look for its namespace.
fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        && !name.starts_with("xmlns")
}

/// XML has no escape for most control characters.
fn text(value: &Value) -> String {
    let is_forbidden = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
    match value {
        Value::String(text) => text.replace(is_forbidden, ""),
        other => other.to_string(),
    }
}

/// An XML element that is being read.
#[derive(Default)]
struct Element {
    /// Its attributes, and the children that have ended.
    fields: Map<String, Value>,
    text: String,
}

impl Element {
    /// The JSON of the element. `None` if it is empty.
    fn into_value(mut self) -> Option<Value> {
        match self.text.trim() {
            "" if self.fields.is_empty() => None,
            "" => Some(Value::Object(self.fields)),
            text if self.fields.is_empty() => Some(Value::from(text)),
            text => {
                self.fields.insert("$".to_owned(), text.into());
                Some(Value::Object(self.fields))
            }
        }
    }
}

/// Why an XML document can't be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum XmlError {
    #[error(transparent)]
    Syntax(#[from] quick_xml::Error),
    #[error(transparent)]
    Escape(#[from] quick_xml::escape::EscapeError),
    #[error("it has more than {DEPTH_MAX} levels")]
    TooDeep,
    #[error("an element is not closed")]
    Unclosed,
}

/// Reads an XML document as its JSON. Empty elements are left out.
pub(super) fn xml_to_json(document: &str) -> Result<Value, XmlError> {
    let mut reader = Reader::from_str(document);
    reader.config_mut().expand_empty_elements = true;

    let mut current = Element::default();
    let mut outer = Vec::new();
    loop {
        match reader.read_event()? {
            Event::Start(_) if outer.len() >= DEPTH_MAX => {
                return Err(XmlError::TooDeep);
            }
            Event::Start(start) => {
                let attributes = start.attributes().flatten().map(|attribute| {
                    let key = attribute.key.as_ref();
                    let value = &attribute.value;
                    (format!("@{key}"), Value::from(value.as_ref()))
                });
                let element = Element {
                    fields: attributes.collect(),
                    text: String::new(),
                };
                outer.push(std::mem::replace(&mut current, element));
            }
            Event::Text(text) => current.text.push_str(&text),
            Event::CData(text) => current.text.push_str(&text),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &*name);
                current.text += &unescape(&reference)?;
            }
            Event::End(end) => {
                let parent = outer.pop().unwrap_or_default();
                let element = std::mem::replace(&mut current, parent);
                if let Some(value) = element.into_value() {
                    current.fields.insert(end.name().as_ref().to_owned(), value);
                }
            }
            Event::Eof if outer.is_empty() => return Ok(Value::Object(current.fields)),
            Event::Eof => return Err(XmlError::Unclosed),
            _ => {}
        }
    }
}
