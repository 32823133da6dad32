//! What a plan says about one signal.

use trimtab_load::threshold::Threshold;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) threshold: Threshold,
    pub(crate) is_ignored: bool,
    /// The calls of these methods do not count for the signal. For `responses`, an entry can also
    /// be a trait.
    pub(crate) ignored_methods: Vec<String>,
}

impl Settings {
    pub(crate) fn ignores(&self, method: &str) -> bool {
        self.ignored_methods.iter().any(|ignored| ignored == method)
    }
}
