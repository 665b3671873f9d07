//! What a member logs at its start.

use crate::support::Member;

#[test]
fn only_unoptimised_member_warns_about_its_build() {
    let dir = tempfile::tempdir().unwrap();
    let mut warnings = 0;
    let count = |line: &str| warnings += usize::from(line.contains("unoptimised build"));
    Member::try_start_with_log(dir.path(), &[], count).unwrap();
    assert_eq!(warnings, usize::from(cfg!(debug_assertions)));
}
