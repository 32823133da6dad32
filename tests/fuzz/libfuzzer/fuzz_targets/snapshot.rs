//! Runs `tests/fuzz/src/snapshot.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::snapshot::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
