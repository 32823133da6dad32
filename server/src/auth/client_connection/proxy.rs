//! The user for which a trusted proxy sends a request.

use http::HeaderMap;
use trimtab_tls::Certificate;

use super::ClientConnection;
use crate::auth::access::Subject;

const USER_HEADER: &str = "trimtab-user";
/// Commas separate the groups.
const GROUPS_HEADER: &str = "trimtab-groups";

/// The longest e-mail address.
const USER_BYTES_MAX: usize = 254;

impl ClientConnection {
    /// The user of an HTTP request, with the identity `user/NAME via PROXY`. `None` if this client
    /// is no proxy, or names no valid user.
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

/// A repeated header is refused, because the browser may have forged one of the values.
fn single_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?;
    if values.next().is_some() {
        return None;
    }
    str::from_utf8(value.as_bytes()).ok()
}
