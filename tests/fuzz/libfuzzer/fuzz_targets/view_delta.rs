//! Runs `tests/fuzz/src/view_delta.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::view_delta::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
