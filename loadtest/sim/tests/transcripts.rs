//! Compares the transcripts in `transcripts/` with what happens. `CASTD_REWRITE=1` updates them.

use std::path::{Path, PathBuf};

use castd_sim::script::replay;

fn transcripts() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts");
    let entries = std::fs::read_dir(folder).expect("the folder can be read");
    let mut files: Vec<PathBuf> =
        entries.map(|entry| entry.expect("the folder can be read").path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    files
}

/// Describes the first lines that differ.
fn difference(recorded: &str, actual: &str) -> String {
    let mut lines = recorded.lines().zip(actual.lines()).enumerate();
    match lines.find(|(_, (recorded, actual))| recorded != actual) {
        Some((number, (recorded, actual))) => {
            format!("line {}:\n  recorded  {recorded}\n  actual    {actual}", number + 1)
        }
        None => {
            let recorded = recorded.lines().count();
            let actual = actual.lines().count();
            format!("{recorded} lines are recorded, the actual output has {actual}")
        }
    }
}

#[test]
fn transcripts_match_actual_output() {
    let rewrites = std::env::var("CASTD_REWRITE").is_ok_and(|value| value == "1");
    let files = transcripts();
    assert!(files.len() >= 15, "transcripts are missing: {files:?}");
    let mut errors = Vec::new();
    for file in files {
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let recorded = std::fs::read_to_string(&file).expect("a transcript is text");
        match replay(&recorded) {
            Err(error) => errors.push(format!("{name}: {error}")),
            Ok(actual) if actual.contains("\n!! ") => {
                errors.push(format!("{name}: a promise is broken:\n{actual}"));
            }
            Ok(actual) if rewrites => {
                std::fs::write(&file, actual).expect("a transcript can be written");
            }
            Ok(actual) if actual != recorded => {
                errors.push(format!("{name}: {}", difference(&recorded, &actual)));
            }
            Ok(_) => {}
        }
    }
    assert!(
        errors.is_empty(),
        "{}\n\nCASTD_REWRITE=1 updates the transcripts; review the changes.",
        errors.join("\n")
    );
}
