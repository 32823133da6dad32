//! Runs `tests/fuzz/src/connection_opening.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::connection_opening::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
