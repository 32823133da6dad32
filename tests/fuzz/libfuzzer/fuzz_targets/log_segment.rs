//! Runs `tests/fuzz/src/log_segment.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::log_segment::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
