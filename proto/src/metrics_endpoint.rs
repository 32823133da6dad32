//! The metadata by which an instance names its Prometheus endpoint.

/// The value is `/PATH` or `:PORT/PATH`. The host is always the registered one.
pub const KEY: &str = "trimtab.metrics";

/// The paths of health checks, separated by commas. Their calls are not judged.
pub const PROBES_KEY: &str = "trimtab.probes";

/// What [`parse`] accepts, for error messages.
pub const RULE: &str = "/PATH or :PORT/PATH, with at most 200 of [A-Za-z0-9/._~-] in the path";

/// The longest path, in bytes.
const PATH_BYTES_MAX: usize = 200;

/// Returns the port, if the value has one, and the path. `None` if it breaks [`RULE`].
///
/// ```
/// use trimtab_proto::metrics_endpoint::parse;
/// assert_eq!(parse(":9090/metrics"), Some((Some(9090), "/metrics")));
/// assert_eq!(["db:80/metrics", "/delete?all", ":0/"].map(parse), [None; 3]);
/// ```
pub fn parse(value: &str) -> Option<(Option<u16>, &str)> {
    let (port, path) = value.split_at(value.find('/')?);
    let port = match port {
        "" => None,
        port => Some(parse_port(port)?),
    };

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/._~-".contains(&byte);
    (path.len() <= PATH_BYTES_MAX && path.bytes().all(is_allowed)).then_some((port, path))
}

/// Parses `:PORT`. `None` if the port is 0, or has more than five digits.
fn parse_port(text: &str) -> Option<u16> {
    let digits = text.strip_prefix(':')?;
    let port: u16 = digits.parse().ok()?;
    (digits.len() <= 5 && port > 0).then_some(port)
}
