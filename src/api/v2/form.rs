//! Parses request paths and URL-encoded parameters in the same way as Go's HTTP server.

/// The parameters of a request as (name, value) pairs, in the order in which the client sent them.
pub(super) type Form = Vec<(Vec<u8>, Vec<u8>)>;

/// The maximum number of parameters in a query or a body. The v2 API defines only 16 parameters.
const PARAMETERS_MAX: usize = 100;

/// Decodes the percent escapes in a URL path. A `+` is kept as it is.
pub(super) fn unescape_path(path: &str) -> Result<Vec<u8>, String> {
    let is_query = false;
    unescape(path.as_bytes(), is_query)
}

/// Decodes percent escapes. In a query, also decodes `+` as a space.
///
/// # Errors
/// When a percent escape is invalid. The message matches Go's.
fn unescape(text: &[u8], is_query: bool) -> Result<Vec<u8>, String> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'%' => {
                let hex_digit_at = |index: usize| {
                    let character = char::from(*after.get(index)?);
                    Some(character.to_digit(16)? as u8)
                };
                let (Some(high), Some(low)) = (hex_digit_at(0), hex_digit_at(1)) else {
                    // The error shows up to two bytes after the `%`.
                    let escape = String::from_utf8_lossy(&after[..after.len().min(2)]);
                    return Err(format!("invalid URL escape \"%{escape}\""));
                };
                decoded.push((high << 4) | low);
                rest = &after[2..];
            }
            b'+' if is_query => decoded.push(b' '),
            byte => decoded.push(*byte),
        }
    }
    Ok(decoded)
}

/// Percent-encodes a path for use in a URL.
pub(super) fn escape_path(path: &[u8]) -> String {
    let escape = |byte: &u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(*byte).to_string(),
        byte if b"-_.~$&+,/:;=@".contains(byte) => char::from(*byte).to_string(),
        byte => format!("%{byte:02X}"),
    };
    path.iter().map(escape).collect()
}

/// Removes repeated slashes from `path`, and resolves `.` and `..`. A trailing slash is kept.
/// Returns `None` if this changes nothing.
pub(super) fn clean_path(path: &[u8]) -> Option<Vec<u8>> {
    let mut elements: Vec<&[u8]> = Vec::new();
    for element in path.split(|byte| *byte == b'/') {
        match element {
            b"" | b"." => {}
            b".." => {
                elements.pop();
            }
            element => elements.push(element),
        }
    }
    let joined = elements.join(&b'/');
    let mut clean = [b"/", &joined[..]].concat();
    if path.ends_with(b"/") && clean.len() > 1 {
        clean.push(b'/');
    }
    (clean != path).then_some(clean)
}

/// Parses the `name=value&...` parameters of a query string or a URL-encoded body.
///
/// # Errors
/// When there are too many parameters, or when a parameter is invalid. The message for an invalid
/// parameter matches Go's.
pub(super) fn parse(text: &[u8]) -> Result<Form, String> {
    let mut form = Form::new();
    for pair in text.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()) {
        if form.len() == PARAMETERS_MAX {
            return Err(format!("castd: more than {PARAMETERS_MAX} parameters"));
        }
        if pair.contains(&b';') {
            return Err("invalid semicolon separator in query".to_owned());
        }
        let equals = pair.iter().position(|byte| *byte == b'=').unwrap_or(pair.len());
        let name = &pair[..equals];
        // A parameter without `=` has an empty value.
        let value = pair.get(equals + 1..).unwrap_or_default();
        let is_query = true;
        form.push((unescape(name, is_query)?, unescape(value, is_query)?));
    }
    Ok(form)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unclean_paths_are_cleaned() {
        for (path, clean) in
            [("/v2//a", "/v2/a"), ("/v2/a/../b/", "/v2/b/"), ("/v2/./a", "/v2/a"), ("/..", "/")]
        {
            assert_eq!(clean_path(path.as_bytes()), Some(clean.into()));
        }
        for path in ["/v2/a", "/v2/a/", "/v2/...", "/"] {
            assert_eq!(clean_path(path.as_bytes()), None);
        }
    }

    #[test]
    fn forms_are_read_as_in_go() {
        let pair = |name: &str, value: &str| (name.into(), value.into());
        assert_eq!(
            parse(b"a=1&&b&a=%2B+"),
            Ok(vec![pair("a", "1"), pair("b", ""), pair("a", "+ ")])
        );
        assert_eq!(parse(b"a=%zz"), Err("invalid URL escape \"%zz\"".to_owned()));
        assert_eq!(parse(b"a=%4"), Err("invalid URL escape \"%4\"".to_owned()));
        assert_eq!(parse(b"a=1;b=2"), Err("invalid semicolon separator in query".to_owned()));
        assert_eq!(escape_path("/a b/é?".as_bytes()), "/a%20b/%C3%A9%3F");
    }
}
