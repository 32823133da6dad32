//! Checks that documentation links point to existing files and headings.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{files, root};

/// Delimiters around link and image targets in Markdown and HTML.
const LINKS: &[(&str, char)] = &[
    ("](", ')'),
    ("href=\"", '"'),
    ("src=\"", '"'),
    ("srcset=\"", '"'),
];

#[test]
fn links_resolve_to_files_and_headings() {
    let mut broken = Vec::new();
    let mut checked = 0;
    for (page, text) in texts(&[".md"]) {
        let text = without_blocks(&text);
        let links = LINKS.iter().flat_map(|(start, end)| {
            let found = text.split(start).skip(1);
            found.filter_map(|rest| rest.split(*end).next())
        });
        for link in links.filter(|link| !link.contains("://")) {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => page.clone(),
                _ => page.with_file_name("").join(path),
            };
            if !target.exists() || !(heading.is_empty() || has_heading(&target, heading)) {
                broken.push(format!("{}: {link}", page.display()));
            }
            checked += 1;
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
    assert!(checked > 50, "{checked} links");
}

/// Comments and messages refer to pages by their path from the repository root, such as
/// docs/reference/limits.md.
#[test]
fn pages_referenced_in_source_exist() {
    let is_of_path = |letter: char| letter.is_ascii_alphanumeric() || "/_-.".contains(letter);
    let mut missing = Vec::new();
    for (file, text) in texts(&[".rs", ".proto", ".md"]) {
        for rest in text.split("docs/").skip(1) {
            let name = rest.split(|letter| !is_of_path(letter)).next();
            let name = name.unwrap_or_default().trim_end_matches('.');
            if name.ends_with(".md") && !root().join("docs").join(name).exists() {
                missing.push(format!("{}: docs/{name}", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "no such pages: {missing:#?}");
}

/// Returns the path and contents of every file whose name ends with one of `suffixes`.
fn texts(suffixes: &[&str]) -> Vec<(PathBuf, String)> {
    let mut paths = Vec::new();
    for suffix in suffixes {
        files(&root(), suffix, &mut paths);
    }
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("readable");
        (path, text)
    };
    paths.into_iter().map(read).collect()
}

/// Strips fenced code blocks from a page.
fn without_blocks(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns whether a page has a heading with this anchor, numbering duplicates as GitHub does.
fn has_heading(page: &Path, anchor: &str) -> bool {
    let text = without_blocks(&fs::read_to_string(page).expect("a page"));
    let mut seen = BTreeMap::new();
    text.lines()
        .filter(|line| line.starts_with('#'))
        .any(|line| {
            let heading = anchor_of(line.trim_start_matches('#').trim());
            let repeated = seen.entry(heading.clone()).or_insert(0);
            *repeated += 1;
            match *repeated {
                1 => heading == anchor,
                number => format!("{heading}-{}", number - 1) == anchor,
            }
        })
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor_of(heading: &str) -> String {
    let kept = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
    let kept = heading.chars().filter(kept).collect::<String>();
    kept.to_lowercase().replace(' ', "-")
}
