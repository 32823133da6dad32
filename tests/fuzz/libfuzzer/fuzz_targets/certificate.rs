//! Runs `tests/fuzz/src/certificate.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::certificate::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
