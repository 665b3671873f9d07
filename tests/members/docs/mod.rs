//! The generated parts of the manual are current. `CASTD_WRITE_DOCS=1` rewrites them.

mod configuration;
mod metrics;

const MARKER: &str = "<!-- The rest is generated: CASTD_WRITE_DOCS=1 cargo test --workspace --test members docs -->\n";

/// Compares the end of a page in `docs/` with `generated`.
fn check_page(name: &str, generated: &str) {
    let path = format!("{}/docs/{name}", env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, found) = page.split_once(MARKER).expect("the page has the marker");
    if std::env::var("CASTD_WRITE_DOCS").is_ok_and(|value| value == "1") {
        return std::fs::write(&path, [introduction, MARKER, generated].concat()).unwrap();
    }
    let difference = found.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(found == generated, "{name} is outdated; run with CASTD_WRITE_DOCS=1: {difference:#?}");
}

/// A section with a Markdown table.
fn section<const N: usize>(
    title: &str,
    columns: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let cell =
        |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let rows = rows.into_iter().map(|row| format!("| {} |\n", row.map(cell).join(" | ")));
    let head = columns.join(" | ");
    let rule = "---|".repeat(N);
    format!("\n## {title}\n\n| {head} |\n|{rule}\n{}", rows.collect::<String>())
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}
