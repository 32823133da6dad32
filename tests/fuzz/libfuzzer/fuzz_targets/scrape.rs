//! Runs `tests/fuzz/src/scrape.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::scrape::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
