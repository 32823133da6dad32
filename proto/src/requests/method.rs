//! The names of methods. Envoy has the same rules in
//! `server/src/adapters/xds/request_stats/method.lua`.

/// The name for the calls of all methods that have no row of their own.
pub const OTHER: &str = "other";

const NAME_BYTES_MAX: usize = 100;
const SEGMENTS_MAX: usize = 4;
const SEGMENT_BYTES_MAX: usize = 32;

/// A segment with more digits is an id.
const DIGITS_MAX: usize = 2;

/// Whether a name has 1 to 100 of `[A-Za-z0-9 ._/*{}:-]`. Such a name is safe to print.
pub fn is_valid(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Makes a name valid: cuts it, and replaces other characters by `_`.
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

/// Appends the name of an HTTP request: its method and the first four segments of its path, with
/// `*` for each id. The name of a gRPC call is its whole path.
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
