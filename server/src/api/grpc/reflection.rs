//! gRPC server reflection, so that tools such as grpcurl work without `.proto` files.

use tonic::service::Routes;
use tonic_reflection::server::Builder;

/// Request size limit. A request contains a single name, which the response echoes.
const REQUEST_BYTES_MAX: usize = 1 << 10;

/// Adds both `v1` and `v1alpha`, since many clients only support the latter.
#[expect(
    clippy::expect_used,
    reason = "the descriptors are constants covered by a test"
)]
pub(crate) fn add_to(routes: Routes) -> Routes {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(trimtab_proto::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let v1 = builder().build_v1().expect("valid descriptors");
    let v1alpha = builder().build_v1alpha().expect("valid descriptors");
    routes
        .add_service(v1.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(v1alpha.max_decoding_message_size(REQUEST_BYTES_MAX))
}
