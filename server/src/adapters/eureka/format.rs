//! Eureka's JSON and XML formats.
//!
//! Both formats have the same structure. JSON keys that start with `@` map to XML attributes, and
//! the `$` key maps to an element's text.

use std::io::{self, Write};

use http::HeaderMap;
use http::header::ACCEPT;
use quick_xml::escape::unescape;
use quick_xml::events::{BytesEnd, BytesStart, BytesText, Event};
use quick_xml::{Reader, Writer};
use serde::Serialize;
use serde_json::{Map, Value};

/// Maximum XML nesting depth. A valid instance needs at most four levels.
const DEPTH_MAX: usize = 8;

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum Format {
    Json,
    Xml,
}

impl Format {
    /// Picks a format from the `Accept` header. Like Eureka, defaults to XML unless JSON is
    /// requested.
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

    /// Serializes `content` under a root element or key named `root`.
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

/// Writes a JSON value as an XML element.
///
/// Keys that aren't valid XML names are skipped. They can occur in metadata, and a single one would
/// make the whole list unparsable.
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
                    start.push_attribute((key, to_xml_text(value).as_str()));
                }
            }
            writer.write_event(Event::Start(start))?;
            for (key, value) in fields {
                if key == "$" {
                    writer.write_event(Event::Text(BytesText::new(&to_xml_text(value))))?;
                } else if is_name(key) {
                    write_element(writer, key, value)?;
                }
            }
        }
        value => {
            writer.write_event(Event::Start(start))?;
            writer.write_event(Event::Text(BytesText::new(&to_xml_text(value))))?;
        }
    }
    writer.write_event(Event::End(BytesEnd::new(name)))
}

/// Returns whether `name` is safe to use as an XML name. Colons are rejected because parsers treat
/// them as namespace separators.
fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        && !name.starts_with("xmlns")
}

/// Converts a value to text, stripping control characters because XML can't represent most of them.
fn to_xml_text(value: &Value) -> String {
    let is_forbidden = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
    match value {
        Value::String(text) => text.replace(is_forbidden, ""),
        other => other.to_string(),
    }
}

/// A partially parsed XML element.
#[derive(Default)]
struct Element {
    /// The attributes and child elements parsed so far.
    fields: Map<String, Value>,
    text: String,
}

impl Element {
    /// Converts the element to JSON, or returns `None` if it's empty.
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

/// An error parsing an XML document.
#[derive(Debug, thiserror::Error)]
pub(super) enum XmlError {
    #[error(transparent)]
    Syntax(#[from] quick_xml::Error),
    #[error(transparent)]
    Escape(#[from] quick_xml::escape::EscapeError),
    #[error("XML is nested more than {DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("unclosed XML element")]
    Unclosed,
}

/// Converts an XML document to the equivalent JSON, omitting empty elements.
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
