//! Checks that every command and flag mentioned in `--help` exists.
//!
//! | Text | Rule |
//! |---|---|
//! | A command line in an example or backticks | `trimtab` must accept its subcommand and flags |
//! | A single word in backticks | It must be a command or one of [`VALUES`] |
//! | A list such as "canary, shift and switch" | If most items are commands, all must be |
//! | A `--flag` outside the examples | At least one command must define it |

use std::collections::BTreeSet;

use super::{commands, usage_error};
use crate::help;

/// Words that may appear in backticks even though they aren't commands.
const VALUES: [&str; 4] = ["continue", "even", "settling", "text"];

/// All subcommand and flag names.
struct Names(BTreeSet<String>);

#[test]
fn commands_in_help_texts_exist() {
    let texts = help::texts();
    let names = Names::new(&texts);
    let mut wrong = Vec::new();
    for (command, text) in &texts {
        let errors = names.errors(text).into_iter();
        wrong.extend(errors.map(|mistake| format!("{command} --help: {mistake}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    // Verify that each rule catches a planted mistake.
    for text in [
        "Examples:\n  trimtab route catalog    the rules",
        "Examples:\n  trimtab rules catalog \\\n      --route v42",
        "See `trimtab\nroute`.",
        "Use `cluster route` first.",
        "Use `route` first.",
        "Then canary, shift,\nswitch and route refuse it.",
        "It is refused without --route.",
        "Examples:\n  trimtab rules catalog\n\nOptions:\n  Implies --route",
    ] {
        let errors = names.errors(text);
        let is_found = matches!(&errors[..], [mistake] if mistake.contains("route"));
        assert!(is_found, "{text}: {errors:?}");
    }
}

impl Names {
    fn new(texts: &[(String, String)]) -> Self {
        let mut names = BTreeSet::new();
        for (command, text) in texts {
            names.extend(command.split(' ').next_back().map(str::to_owned));
            // Long flags start at column 6, after the optional short form.
            let lines = text.lines().filter(|line| line.starts_with("  "));
            let definitions = lines.filter_map(|line| line.get(6..)?.split(' ').next());
            names.extend(definitions.flat_map(flags).map(str::to_owned));
        }
        Self(names)
    }

    fn errors(&self, text: &str) -> Vec<String> {
        let (description, rest) = text.split_once("Examples:\n").unwrap_or((text, ""));
        let (examples, options) = rest.split_once("\n\n").unwrap_or((rest, ""));
        let prose = [description, options].map(str::split_whitespace);
        let prose = Vec::from_iter(prose.into_iter().flatten()).join(" ");
        let mut words = Vec::from_iter(flags(&prose));

        // Two spaces separate an example from its comment.
        let examples = examples.replace("\\\n      ", "");
        let parts = examples.lines().flat_map(|line| line.split("  "));
        let mut lines = Vec::from_iter(parts.map(str::to_owned));
        for code in prose.split('`').skip(1).step_by(2) {
            if code.starts_with("trimtab ") {
                lines.push(code.to_owned());
            } else if is_word(code) {
                words.extend(Some(code).filter(|word| !VALUES.contains(word)));
            } else if code.split(' ').next().is_some_and(is_word) {
                lines.push(format!("trimtab {code}"));
            }
        }
        for list in lists(&prose) {
            let known = list.iter().filter(|word| self.0.contains(**word)).count();
            if 2 * known > list.len() {
                words.extend(list);
            }
        }

        let unknown = words.into_iter().filter(|word| !self.0.contains(*word));
        let unknown = unknown.map(|word| format!("{word} is not a command or flag"));
        let arguments = lines.iter().flat_map(|line| commands(line));
        let rejected = arguments.filter_map(|arguments| usage_error(&arguments));
        unknown.chain(rejected).collect()
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|letter| letter.is_ascii_lowercase())
}

/// Returns every `--flag` in `text`.
fn flags(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    words.filter(|word| word.len() > 2 && word.starts_with("--"))
}

/// Splits `prose` into lists of words joined by commas, "and" or "or".
fn lists(prose: &str) -> Vec<Vec<&str>> {
    let (mut lists, mut is_joined) = (Vec::<Vec<&str>>::new(), false);
    for token in prose.split(' ') {
        let word = token.trim_end_matches([',', '.', ':']);
        match (word, lists.last_mut()) {
            ("and" | "or", _) => {
                // A conjunction after a comma starts a new clause.
                is_joined = !is_joined;
                continue;
            }
            // Command names don't take an article, so an article ends the list.
            ("a" | "an" | "the", _) => lists.push(Vec::new()),
            (_, Some(list)) if is_joined => list.push(word),
            _ => lists.push(vec![word]),
        }
        is_joined = token.ends_with(',');
    }
    lists
}
