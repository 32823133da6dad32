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
        let (roles, proxy) = self.user_roles.as_ref().zip(self.certificate.as_ref())?;
        let name = only(headers, USER_HEADER).filter(|name| {
            (1..=USER_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_graphic())
        })?;
        let groups = only(headers, GROUPS_HEADER).unwrap_or_default();
        let role = roles.role_of_user(name, &Vec::from_iter(groups.split(',')));
        let identity = format!("user/{name} via {}", proxy.identity);
        Some(ClientConnection {
            certificate: Some(Certificate {
                identity: identity.as_str().into(),
                ..*proxy
            }),
            subject: role.map_or(Subject::Stranger, Subject::Role),
            is_user: true,
            audit: self.audit.clone(),
            leaving: self.leaving.clone(),
            ..ClientConnection::plain_text(self.address)
        })
    }
}

/// A repeated header is refused, because the browser may have forged one of the values.
fn only<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().filter(|_| values.next().is_none())?;
    str::from_utf8(value.as_bytes()).ok()
}
