//! `trimtab cert kubernetes`: prints the Helm chart's TLS Secrets, for clusters without
//! cert-manager.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use trimtab_tls::Role;
use trimtab_tls::issue::{Authority, IssuedCertificate};

use super::{
    failure_error, invalid_argument_error, issue, parse_host, user_name, with_common_hosts,
    write_error,
};
use crate::args::positive_duration;
use crate::error::{CliError, ErrorReason};
use crate::output::Output;

#[derive(Debug, Args)]
pub(super) struct KubernetesArgs {
    /// Helm release namespace
    #[arg(long, value_parser = parse_label)]
    namespace: String,

    /// Helm release name. The Secrets are named NAME-replica and NAME-sync
    #[arg(long, default_value = "trimtab", value_parser = parse_label)]
    name: String,

    /// This Kubernetes cluster's name in the registry. Must match the chart's values
    #[arg(long, default_value = "kubernetes", value_parser = parse_label, value_name = "NAME")]
    source: String,

    /// Namespaces that run a gateway. Each gets a Secret named NAME-gateway
    #[arg(long, value_parser = parse_label, value_delimiter = ',', value_name = "NAMESPACE,...")]
    gateways: Vec<String>,

    /// The Kubernetes cluster's DNS domain
    #[arg(long, default_value = "cluster.local", value_parser = parse_host, value_name = "DOMAIN")]
    cluster_domain: String,

    /// Additional DNS name or IP address for the replicas, such as a load balancer's. Can be
    /// repeated
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    host: Vec<String>,

    /// Generate a CA for a new registry. Omit this flag to renew certificates or add a gateway
    #[arg(long)]
    new_ca: bool,

    /// Directory for the CA and your operator certificate
    #[arg(long, default_value = "certs", value_name = "DIR")]
    out: PathBuf,

    /// Certificate validity period
    #[arg(long, default_value = "365d", value_parser = positive_duration, value_name = "DURATION")]
    lifetime: Duration,
}

/// Parses an RFC 1123 DNS label, the format that Kubernetes requires for names.
fn parse_label(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_label = (1..=63).contains(&text.len())
        && text.bytes().all(is_allowed)
        && text.trim_matches('-') == text;
    if !is_label {
        return Err(
            "must be 1 to 63 characters from [a-z0-9-], starting and ending with a letter or digit",
        );
    }
    Ok(text.to_owned())
}

pub(super) fn run(args: &KubernetesArgs, output: Output) -> Result<(), CliError> {
    let ca = args.out.join("ca");
    let operator_directory = args.out.join("operator");
    let authority = if args.new_ca {
        create_authority(&ca, &operator_directory)?
    } else {
        read_authority(&ca)?
    };

    let issue = |role, hosts: &[String]| issue(&authority, &role, hosts, args.lifetime);
    // All Pods in a StatefulSet mount the same Secret, so the replicas share an identity.
    let replica = issue(Role::Replica(None), &replica_hosts(args))?;
    let sync = issue(Role::Source(args.source.as_str().into()), &[])?;
    let operator = issue(Role::Operator(user_name().into()), &[])?;
    operator
        .write(&operator_directory)
        .map_err(write_error(&operator_directory))?;

    let mut items = vec![
        tls_secret(args, &args.namespace, "replica", &replica),
        tls_secret(args, &args.namespace, "sync", &sync),
    ];
    for namespace in &args.gateways {
        let role = Role::Reader(Some(format!("gateway.{namespace}").into()));
        items.push(tls_secret(args, namespace, "gateway", &issue(role, &[])?));
    }
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    output.result(&list, |list| format!("{list:#}\n"))?;

    let origin = if args.new_ca {
        "generated a new CA. Back it up: renewals need its key, which isn't stored in any Secret"
    } else {
        "issued new certificates from the existing CA"
    };
    output.note(&format!(
        "{}: {origin}\nTo use your operator certificate: export TRIMTAB_TLS={}",
        ca.display(),
        operator_directory.display()
    ));
    Ok(())
}

/// Reads the existing CA.
///
/// A missing CA isn't generated implicitly. Our output is piped to `kubectl apply`, so a renewal
/// from the wrong directory would replace a live registry's CA and lock out its clients.
fn read_authority(directory: &Path) -> Result<Authority, CliError> {
    if !directory.exists() {
        let message = format!("no CA found in {}", directory.display());
        let hint = "set --out to the directory that you installed the registry with, or pass \
                    --new-ca if this is a new registry";
        return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
    }

    Authority::read(directory).map_err(invalid_argument_error)
}

fn create_authority(directory: &Path, operator_directory: &Path) -> Result<Authority, CliError> {
    for path in [directory, operator_directory] {
        if path.exists() {
            let message = format!("{} already exists", path.display());
            let hint = "omit --new-ca to use that registry's CA, or set --out to a different \
                        directory for a new registry";
            return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
        }
    }

    let authority = Authority::new().map_err(failure_error)?;
    authority.write(directory).map_err(write_error(directory))?;
    Ok(authority)
}

/// Returns the hostnames for the replicas' certificate.
///
/// They cover the Helm chart's two Services and the Pods behind the headless Service, each in short
/// and qualified forms.
fn replica_hosts(args: &KubernetesArgs) -> Vec<String> {
    let name = &args.name;
    let namespace = &args.namespace;
    let domain = &args.cluster_domain;

    let mut hosts = args.host.clone();
    for short_name in [
        name.clone(),
        format!("{name}-replicas"),
        format!("*.{name}-replicas"),
    ] {
        hosts.extend([
            format!("{short_name}.{namespace}.svc.{domain}"),
            format!("{short_name}.{namespace}.svc"),
            format!("{short_name}.{namespace}"),
            short_name,
        ]);
    }
    with_common_hosts(&hosts)
}

fn tls_secret(
    args: &KubernetesArgs,
    namespace: &str,
    suffix: &str,
    issued: &IssuedCertificate,
) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/tls",
        "metadata": { "name": format!("{}-{suffix}", args.name), "namespace": namespace },
        "stringData": BTreeMap::from(issued.files()),
    })
}
