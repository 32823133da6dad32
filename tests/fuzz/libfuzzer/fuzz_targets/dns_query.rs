//! Runs `tests/fuzz/src/dns_query.rs` under libFuzzer.

#![no_main]

use trimtab_fuzz::dns_query::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
