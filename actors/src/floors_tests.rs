//! Checks the table of floors in `lib.rs`.

use std::fs;
use std::path::{Path, PathBuf};

const TOP: &str = "actor_system";
const GROUND: [&str; 2] = ["messages", "framework"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn files(path: &Path) -> Vec<PathBuf> {
    if path.extension().is_none() {
        entries(path).iter().flat_map(|entry| files(entry)).collect()
    } else {
        vec![path.to_owned()]
    }
}

fn folders() -> Vec<String> {
    let dirs = entries(&root()).into_iter().filter(|path| path.extension().is_none());
    dirs.map(|dir| dir.file_name().unwrap().to_str().unwrap().to_owned()).collect()
}

/// The ways in which a file in `folder` could name a module that it must not know.
fn forbidden_paths(folder: &str) -> Vec<String> {
    // A group or a glob would hide the module's name.
    let mut paths = vec!["crate::{".to_owned(), "crate::*".to_owned()];
    for other in folders() {
        let is_allowed = other == folder || (GROUND.contains(&&*other) && folder != "framework");
        if !is_allowed {
            paths.push(format!("crate::{other}"));
            // The files of `messages` have the names of the actors.
            let up = if folder == "messages" { "super::super" } else { "super" };
            paths.push(format!("{up}::{other}"));
        }
    }
    paths
}

#[test]
fn actors_and_ground_floor_name_no_other_actor() {
    let folders = folders();
    assert_eq!(folders.len(), 1 + 11 + GROUND.len(), "{folders:?}");
    for folder in folders.iter().filter(|folder| *folder != TOP) {
        let forbidden = forbidden_paths(folder);
        for file in files(&root().join(folder)) {
            let text = fs::read_to_string(&file).unwrap();
            let found = forbidden.iter().find(|path| text.contains(*path));
            assert_eq!(found, None, "{}", file.display());
        }
    }
}

#[test]
fn modules_export_only_their_own_items() {
    for file in files(&root()) {
        for line in fs::read_to_string(&file).unwrap().lines().map(str::trim_start) {
            let Some((_, path)) = line.strip_prefix("pub").and_then(|it| it.split_once(" use "))
            else {
                continue;
            };
            let is_foreign = file == root().join("lib.rs")
                || ["castd_", "crate::", "super::"].iter().any(|start| path.starts_with(start));
            assert!(!is_foreign, "{}: {line}", file.display());
        }
    }
}
