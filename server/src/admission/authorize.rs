//! Checks that the role of a client allows its request.

use tonic::Status;

use crate::admission::connection::Connection;
use crate::admission::methods::Method;

pub(super) fn authorize(connection: &Connection, method: &Method) -> Result<(), Status> {
    let client = &connection.client;
    client.require(method.access, method.name(), method.action)
}
