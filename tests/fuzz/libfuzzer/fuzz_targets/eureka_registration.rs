//! Runs `tests/fuzz/src/eureka_registration.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::eureka_registration::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
