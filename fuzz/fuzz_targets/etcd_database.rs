#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), data).expect("room for the input");
    let _ = castd_storage::etcd::read_store(file.path(), None, &|_| {});
});
