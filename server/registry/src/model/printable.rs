//! Sanitizes untrusted client text for display in a terminal.

/// Maximum number of bytes that [`quoted`] keeps. This is enough for a client's name and identity.
const QUOTED_BYTES_MAX: usize = 128;

/// Maximum length of a client's self-reported name, in bytes.
const CLIENT_NAME_BYTES_MAX: usize = 64;

/// Returns whether a character is safe to display in a terminal.
///
/// This excludes control characters, bidirectional overrides, line separators and invisible
/// characters, all of which can be used to disguise output.
pub fn is_printable(character: char) -> bool {
    // Fast path: every registration validates all of its metadata, which is almost always ASCII.
    if character.is_ascii() {
        return !character.is_ascii_control();
    }

    // U+200C and U+200D are allowed even though they're invisible, because some languages and emoji
    // depend on them.
    let is_hidden = matches!(
        character,
        '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{200b}'
            | '\u{200e}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}'
            | '\u{2800}'
            | '\u{3164}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{e0000}'..='\u{e007f}'
    );
    !character.is_control() && !is_hidden
}

/// Strips unprintable characters and truncates the result to `bytes_max`.
pub fn shortened(text: &str, bytes_max: usize) -> String {
    let mut bytes = 0;
    text.chars()
        .filter(|character| is_printable(*character))
        .take_while(|character| {
            bytes += character.len_utf8();
            bytes <= bytes_max
        })
        .collect()
}

/// Sanitizes a client's self-reported name, replacing whitespace with underscores.
///
/// Messages show a client's name followed by its identity. If names could contain spaces, a client
/// could forge both parts and pass for another client.
pub fn sanitize_client_name(text: &str) -> String {
    shortened(
        &text.replace(char::is_whitespace, "_"),
        CLIENT_NAME_BYTES_MAX,
    )
}

/// Quotes, escapes and truncates an untrusted name for use in a message.
///
/// This keeps a client from injecting text that looks like our own advice or commands.
pub fn quoted(name: &str) -> String {
    let mut text = shortened(name, QUOTED_BYTES_MAX);
    if text.len() < name.len() {
        text.push('…');
    }
    format!("{text:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_at_char_boundary_and_strips_unprintable_chars() {
        assert_eq!(shortened(&"é".repeat(100), 129).chars().count(), 64);
        assert_eq!(shortened("a\nb\u{202e}c\u{200b}\u{1b}[2J", 10), "abc[2J");
        let emoji = "\u{1f9d1}\u{200d}\u{1f4bb}";
        assert_eq!(shortened(emoji, 20), emoji);
    }

    #[test]
    fn client_name_has_no_whitespace() {
        assert_eq!(
            sanitize_client_name("sidecar~10.0.0.7~shop-7"),
            "sidecar~10.0.0.7~shop-7"
        );
        assert_eq!(
            sanitize_client_name("shop-7 of\u{a0}ann\u{3164}b"),
            "shop-7_of_annb"
        );
        assert_eq!(sanitize_client_name(&"a".repeat(65)).len(), 64);
    }

    #[test]
    fn quoted_name_is_escaped_and_truncated() {
        assert_eq!(quoted("web-1"), "\"web-1\"");
        assert_eq!(quoted("a\". Run b"), "\"a\\\". Run b\"");
        let longest = "a".repeat(QUOTED_BYTES_MAX);
        assert_eq!(quoted(&format!("{longest}a")), format!("\"{longest}…\""));
    }
}
