//! Method name normalization. `server/src/adapters/xds/request_stats/method.lua` implements the
//! same rules for Envoy.

/// The catch-all name for methods that aren't tracked individually.
pub const OTHER: &str = "other";

const NAME_BYTES_MAX: usize = 100;
const SEGMENTS_MAX: usize = 4;
const SEGMENT_BYTES_MAX: usize = 32;

/// A path segment with more digits than this is treated as an ID.
const DIGITS_MAX: usize = 2;

/// Returns whether `name` is 1 to 100 characters from `[A-Za-z0-9 ._/*{}:-]`, which makes it safe
/// to print.
pub fn is_valid(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Truncates `name` to 100 characters and replaces invalid ones with `_`.
pub fn sanitize(name: &str) -> String {
    name.chars()
        .take(NAME_BYTES_MAX)
        .map(|character| {
            if is_allowed(character) {
                character
            } else {
                '_'
            }
        })
        .collect()
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || " ._/*{}:-".contains(character)
}

/// Appends an HTTP request's normalized method name to `name`.
///
/// The result is the HTTP method plus the first four path segments, with IDs replaced by `*`. gRPC
/// requests use their full path instead.
///
/// ```
/// let mut name = String::new();
/// trimtab_proto::requests::method::write_http(&mut name, "GET", "/v1/users/4711/orders/new");
/// assert_eq!(name, "GET /v1/users/*/orders");
/// ```
pub fn write_http(name: &mut String, method: &str, path: &str) {
    name.extend([method, " "]);
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    for segment in segments.take(SEGMENTS_MAX) {
        name.extend(["/", if is_word(segment) { segment } else { "*" }]);
    }
    if name.ends_with(' ') {
        name.push('/');
    }
}

fn is_word(segment: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    segment.len() <= SEGMENT_BYTES_MAX
        && segment.starts_with(|first: char| first.is_ascii_alphabetic())
        && segment.bytes().all(is_allowed)
        && segment.bytes().filter(u8::is_ascii_digit).count() <= DIGITS_MAX
}
