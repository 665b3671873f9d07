//! Sizes with a unit.

/// Parses a number of bytes: `256`, `4k`, `4KB`, `4KiB`, `1.5GB`.
///
/// # Errors
/// When the text is no such size.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(unit_start.unwrap_or(text.len()));
    let invalid = || format!("not a size such as 256, 4k or 2MiB: {text:?}");
    let factor: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" => 1000,
        "m" | "mb" => 1_000_000,
        "g" | "gb" => 1_000_000_000,
        "ki" | "kib" => 1 << 10,
        "mi" | "mib" => 1 << 20,
        "gi" | "gib" => 1 << 30,
        _ => return Err(invalid()),
    };
    let bytes = number.parse::<f64>().map_err(|_| invalid())? * factor as f64;
    let is_part_of_a_byte = factor == 1 && bytes.fract() != 0.0;
    if is_part_of_a_byte || bytes > u64::MAX as f64 {
        Err(invalid())
    } else {
        Ok(bytes.round() as u64)
    }
}
