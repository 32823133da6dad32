//! Text that clients chose, and that operators read on a terminal.

/// The longest name in [`quoted`], in bytes: a name that a client chose, and its identity.
const QUOTED_BYTES_MAX: usize = 128;

/// The longest name that a client can choose for itself, in bytes.
const CLIENT_NAME_BYTES_MAX: usize = 64;

/// Whether a terminal shows this character, and the text around it stays as it is. Control
/// characters can move the cursor. Others reverse the direction of the text, end the line or are
/// invisible.
pub fn is_printable(character: char) -> bool {
    // This shortcut saves time: each registration checks all its metadata, which is almost always
    // ASCII.
    if character.is_ascii() {
        return !character.is_ascii_control();
    }

    // U+200C and U+200D are invisible too, but are allowed, because words and emoji need them.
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

/// Removes characters that are not printable, and limits the length.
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

/// A name that a client chose for itself, as one word. With spaces it could look like the name of
/// another client, followed by its identity.
pub fn sanitize_client_name(text: &str) -> String {
    shortened(
        &text.replace(char::is_whitespace, "_"),
        CLIENT_NAME_BYTES_MAX,
    )
}

/// A name for a sentence, in quotes. Otherwise a client could add sentences of its own, with
/// commands.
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
    fn text_is_shortened_between_characters_and_keeps_only_printable_ones() {
        assert_eq!(shortened(&"é".repeat(100), 129).chars().count(), 64);
        assert_eq!(shortened("a\nb\u{202e}c\u{200b}\u{1b}[2J", 10), "abc[2J");
        let emoji = "\u{1f9d1}\u{200d}\u{1f4bb}";
        assert_eq!(shortened(emoji, 20), emoji);
    }

    #[test]
    fn chosen_name_is_one_word() {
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
    fn name_cannot_leave_its_quotes() {
        assert_eq!(quoted("web-1"), "\"web-1\"");
        assert_eq!(quoted("a\". Run b"), "\"a\\\". Run b\"");
        let longest = "a".repeat(QUOTED_BYTES_MAX);
        assert_eq!(quoted(&format!("{longest}a")), format!("\"{longest}…\""));
    }
}
