//! Runs `tests/fuzz/src/decoded_size.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::decoded_size::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
