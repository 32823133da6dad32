//! Loads the response feature test vectors from `tests/vectors/response_features.json`.

use serde::Deserialize;

/// A pair of control and canary responses, and the differences that a caller should report.
#[derive(Debug, Deserialize)]
pub struct Case {
    /// The case's name, which is also valid as a segment of a method name.
    pub name: String,
    /// The control's usual response.
    pub control: Response,
    /// The canary's response.
    pub canary: Response,
    /// Features missing from the canary's response.
    pub lost: Vec<String>,
    /// Whether the caller should compare body fields.
    pub has_fields: bool,
}

/// An HTTP 200 response.
#[derive(Debug, Deserialize)]
pub struct Response {
    /// Headers as (name, value) pairs.
    pub headers: Vec<(String, String)>,
    body: String,
}

#[derive(Deserialize)]
struct File {
    cases: Vec<Case>,
}

/// Returns all test cases.
pub fn cases() -> Vec<Case> {
    let file: File =
        serde_json::from_str(include_str!("../vectors/response_features.json")).expect("valid");
    file.cases
}

impl Response {
    /// Returns the body encoded as Latin-1, with `LONG` expanded to 8,190 bytes of padding.
    pub fn body(&self) -> Vec<u8> {
        let text = self.body.replace("LONG", &"x".repeat(8_190));
        text.chars().map(|character| character as u8).collect()
    }
}
