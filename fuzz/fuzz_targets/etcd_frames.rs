#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    castd_storage::etcd::fuzz_frames(data);
});
