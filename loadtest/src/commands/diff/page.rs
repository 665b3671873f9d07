//! The page of `diff --html`.

use std::path::Path;

use super::Diff;
use crate::error::LoadError;
use crate::format::Table;
use crate::report::{Report, RunReport, SideBySide, read_json};

/// Puts the runs of both sides into the page of `report`. Ratios divide the later runs by the earlier runs.
pub(crate) fn add_page(
    report: &mut Report,
    diff: &Diff,
    before: &[&Path],
    after: &[&Path],
) -> Result<(), LoadError> {
    let sides = [read_runs(after)?, read_runs(before)?];
    let names = names(sides.each_ref().map(|runs| runs[0].programs()));
    let mut page = SideBySide::new(&names);
    let mut profiles = Vec::from_iter(sides.iter().map(|runs| &runs[0].profile[..]));
    profiles.dedup();
    let work = profiles.join(" and ");
    page.add_runs(&work, &sides.each_ref().map(Vec::from_iter));
    let has_repeats = sides.iter().any(|runs| runs.len() > 1);
    page.write_to(report, if has_repeats { "Medians of all runs" } else { "Figures" });
    report.title = format!("{} beside {}: {work}", names[0], names[1]);

    report.add_page_table(
        &format!("Whether the spread supports a change from {} to {}", names[1], names[0]),
        diff.table(),
    );

    let mut method = Table::new(2, &["cluster", "run"]);
    for (name, runs) in names.iter().zip(&sides) {
        for run in runs {
            let endpoints = Vec::from_iter(run.members.iter().map(|member| &member.endpoint[..]));
            method.push([
                name.clone(),
                format!("{}, at {}", run.description(), endpoints.join(", ")),
            ]);
        }
        runs[0].notes.iter().for_each(|note| method.push([name.clone(), note.clone()]));
    }
    report.add_page_table("How it was measured", method);
    Ok(())
}

fn read_runs(paths: &[&Path]) -> Result<Vec<RunReport>, LoadError> {
    let read = |path: &&Path| {
        let other_command =
            |_| LoadError::Usage(format!("--html needs reports of `run`, unlike {path:?}"));
        read_json(path).map(RunReport::judged).map_err(other_command)
    };
    paths.iter().map(read).collect()
}

/// Names the sides after their programs, if these differ.
fn names([after, before]: [String; 2]) -> [String; 2] {
    if after != before && !after.is_empty() && !before.is_empty() {
        return [after, before];
    }
    [("after", after), ("before", before)].map(|(side, programs)| {
        if programs.is_empty() { side.to_owned() } else { format!("{side} ({programs})") }
    })
}
