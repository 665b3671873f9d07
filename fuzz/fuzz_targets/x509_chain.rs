#![no_main]

// Verifies any chain of certificates, as in a TLS handshake. Must not panic.
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    castd_tls::fuzz_chain(data);
});
