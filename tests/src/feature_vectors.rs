//! Reads `tests/vectors/response_features.json`, which has examples of the traits of responses.

use serde::Deserialize;

/// The usual response of a control, a response of the canary, and what a caller reports about it.
#[derive(Debug, Deserialize)]
pub struct Case {
    /// It is also a valid segment of a method's name.
    pub name: String,
    /// The response of the control.
    pub control: Response,
    /// The response of the canary.
    pub canary: Response,
    /// The traits that the canary has lost.
    pub lost: Vec<String>,
    /// Whether fields were compared.
    pub has_fields: bool,
}

/// A response with the status 200.
#[derive(Debug, Deserialize)]
pub struct Response {
    /// Names and values.
    pub headers: Vec<(String, String)>,
    body: String,
}

#[derive(Deserialize)]
struct File {
    cases: Vec<Case>,
}

/// All cases.
pub fn cases() -> Vec<Case> {
    let file: File =
        serde_json::from_str(include_str!("../vectors/response_features.json")).expect("valid");
    file.cases
}

impl Response {
    /// The bytes of its body.
    pub fn body(&self) -> Vec<u8> {
        let text = self.body.replace("LONG", &"x".repeat(8_190));
        text.chars().map(|character| character as u8).collect()
    }
}
