//! Identifies the user behind a request from a trusted proxy.

use http::HeaderMap;
use trimtab_tls::Certificate;

use super::ClientConnection;
use crate::auth::access::Subject;

const USER_HEADER: &str = "trimtab-user";
/// Header containing the user's groups, separated by commas.
const GROUPS_HEADER: &str = "trimtab-groups";

/// The maximum length of an email address.
const USER_BYTES_MAX: usize = 254;

impl ClientConnection {
    /// Returns the user behind a proxied HTTP request, with the identity `user/NAME via PROXY`.
    ///
    /// Returns `None` if this client isn't a proxy, or if the user header is missing or invalid.
    pub(crate) fn user(&self, headers: &HeaderMap) -> Option<ClientConnection> {
        let roles = self.user_roles.as_ref()?;
        let proxy = self.certificate.as_ref()?;

        let name = single_value(headers, USER_HEADER).filter(|name| {
            (1..=USER_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_graphic())
        })?;
        let groups: Vec<&str> = single_value(headers, GROUPS_HEADER)
            .unwrap_or_default()
            .split(',')
            .collect();
        let role = roles.user_role(name, &groups);

        let identity = format!("user/{name} via {}", proxy.identity);
        Some(ClientConnection {
            certificate: Some(Certificate {
                identity: identity.as_str().into(),
                ..*proxy
            }),
            subject: role.map_or(Subject::Unmapped, Subject::Role),
            is_user: true,
            audit: self.audit.clone(),
            shutdown: self.shutdown.clone(),
            ..ClientConnection::plaintext(self.address)
        })
    }
}

/// Returns a header's value if it occurs exactly once. With duplicates, one of the values could
/// have been forged by the browser.
fn single_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?;
    if values.next().is_some() {
        return None;
    }
    str::from_utf8(value.as_bytes()).ok()
}
