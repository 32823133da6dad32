//! A signal's settings after applying the plan's `--threshold` and `--ignore` options.

use trimtab_load::threshold::Threshold;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) threshold: Threshold,
    pub(crate) is_ignored: bool,
    /// Methods excluded from the signal. For `responses`, this can also list response features.
    pub(crate) ignored_methods: Vec<String>,
}

impl Settings {
    pub(crate) fn ignores(&self, method: &str) -> bool {
        self.ignored_methods.iter().any(|ignored| ignored == method)
    }
}
