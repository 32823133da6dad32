//! `trimtab cert`: makes a CA and certificates, and shows a certificate.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{env, io};

use clap::{Args, Subcommand};
use serde::Serialize;
use trimtab_tls::credentials::{self, CA_FILE, GRACE_MAX};
use trimtab_tls::issue::{Authority, IssuedCertificate, OpenDirectory};
use trimtab_tls::{Credentials, Role, RoleMapping, TlsError};

use crate::args::{GlobalArgs, positive_duration};
use crate::error::{CliError, ErrorReason};
use crate::output::Output;
use crate::output::format::format_time;
use crate::registration_args::check_service;

mod kubernetes;
mod pkcs12;

pub(crate) const EXAMPLES: &str = "\
A certificate is a directory with three files: tls.crt, tls.key and ca.crt. Every command, replica,
caller and instance uses one with --tls DIR or TRIMTAB_TLS=DIR. Files of another CA work too:
docs/guides/certificates.md.

Examples:
  trimtab cert cluster registry-1 registry-2 registry-3   a CA, three replicas, and an operator
  trimtab serve --id 1 --listen 10.0.0.1:7070 --tls certs/replica-1
  trimtab cert issue service/catalog --out catalog-tls    for instances of catalog
  trimtab cert issue replica/1 --host registry-1 --out certs/replica-1   renews it
  trimtab cert issue deployer/cart/catalog --out deploy-tls   may change these two services
  trimtab cert kubernetes --namespace trimtab | kubectl apply -f -
  trimtab cert show certs/replica-1";

/// The default lifetime of a certificate that does not replace an earlier one.
const LIFETIME_DEFAULT: Duration = Duration::from_secs(90 * 86_400);

/// Names by which every replica can be verified. gRPC's own xDS clients need one name for all
/// replicas.
const COMMON_HOSTS: [&str; 4] = ["trimtab", "localhost", "127.0.0.1", "::1"];

#[derive(Debug, Args)]
pub(crate) struct CertArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make a CA, and certificates for all replicas and for you
    Cluster(ClusterArgs),
    /// Print the Secrets for the Helm chart, and make a certificate for you. Repeat it to renew
    /// them
    Kubernetes(kubernetes::KubernetesArgs),
    /// Make a certificate, or replace one
    Issue(IssueArgs),
    /// Show whose certificate it is, what its owner may do, and when it ends
    Show(ShowArgs),
}

#[derive(Debug, Args)]
struct ClusterArgs {
    /// The DNS name or IP address of each replica, in the order of their ids
    #[arg(required = true, value_name = "HOST", value_parser = parse_host)]
    hosts: Vec<String>,

    /// Where to create one directory for each certificate
    #[arg(long, default_value = "certs", value_name = "DIR")]
    out: PathBuf,

    /// How long the certificates are valid
    #[arg(long, default_value = "365d", value_parser = positive_duration, value_name = "DURATION")]
    lifetime: Duration,
}

#[derive(Debug, Args)]
struct IssueArgs {
    /// service/NAME, deployer/SERVICE[/SERVICE...], operator/NAME, reader/NAME, backup/NAME,
    /// proxy/NAME, source/NAME or replica/ID
    #[arg(value_name = "ROLE", value_parser = parse_role)]
    role: Role,

    /// The directory of the CA that `trimtab cert cluster` or `trimtab cert kubernetes` made
    #[arg(long, default_value = "certs/ca", value_name = "DIR")]
    ca: PathBuf,

    /// Where to write the three files
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// A DNS name or IP address of the server, for clients that verify it. Can be given several
    /// times. Replicas need one
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    host: Vec<String>,

    /// How long the certificate is valid [default: as long as the one that it replaces, or 90d]
    #[arg(long, value_parser = positive_duration, value_name = "DURATION")]
    lifetime: Option<Duration>,

    /// Also write keystore.p12 and truststore.p12 for Java, with the password changeit. A renewal
    /// always replaces them
    #[arg(long)]
    pkcs12: bool,
}

#[derive(Debug, Args)]
struct ShowArgs {
    /// The directory of the three files [default: that of --tls or TRIMTAB_TLS]
    directory: Option<PathBuf>,
}

fn parse_role(text: &str) -> Result<Role, tower::BoxError> {
    if let Some(service) = text.strip_prefix("service/") {
        check_service("service", service)?;
    }
    if let Some(services) = text.strip_prefix("deployer/") {
        let mut services = services.split('/');
        services.try_for_each(|service| check_service("service", service))?;
    }
    Ok(Role::parse(text)?)
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    if credentials::is_host(text) {
        Ok(text.to_owned())
    } else {
        Err("must be a DNS name or IP address, without a port")
    }
}

/// The description of a certificate directory, as the commands print it.
#[derive(Debug, Serialize)]
struct CertificateInfo {
    directory: String,
    identity: String,
    /// The built-in role of the identity. `None` if the replicas need a --role-mapping for this
    /// identity.
    role: Option<String>,
    expires_at: String,
    expired: bool,
    /// The start of the validity. It is set only if the certificate is not valid yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    valid_from: Option<String>,
    /// The number of CAs that the directory trusts.
    ca_count: usize,
    /// The end of the CA that has signed the certificate.
    ca_expires_at: String,
}

pub(crate) fn run(args: &CertArgs, global: &GlobalArgs, output: Output) -> Result<(), CliError> {
    match &args.command {
        Command::Cluster(args) => cluster(args, output),
        Command::Kubernetes(args) => kubernetes::run(args, output),
        Command::Issue(args) => issue_to_directory(args, output),
        Command::Show(args) => match args.directory.as_deref().or(global.tls_dir()) {
            Some(directory) => show(directory, output),
            None => Err(CliError::new(
                ErrorReason::Usage,
                "name a directory, or set --tls or TRIMTAB_TLS",
            )),
        },
    }
}

fn issue_to_directory(args: &IssueArgs, output: Output) -> Result<(), CliError> {
    let authority = Authority::read(&args.ca).map_err(invalid)?;
    if matches!(args.role, Role::Replica(_)) && args.host.is_empty() {
        let message = format!(
            "{} needs a host name, for clients that verify it",
            args.role
        );
        return Err(CliError::new(ErrorReason::Usage, message)
            .hint("name all hosts of the replica, as in the certificate that this replaces: --host registry-1"));
    }

    let hosts = match args.role {
        Role::Replica(_) => with_common_hosts(&args.host),
        _ => args.host.clone(),
    };

    // The directory is held open, so that the check and the write use the same directory. Otherwise
    // another user could replace it in between.
    let open = OpenDirectory::open(&args.out).ok();
    let out = open.as_ref().map_or(&*args.out, OpenDirectory::path);
    let previous_lifetime = check_replacement(args, out, &authority)?;

    let lifetime = args
        .lifetime
        .or(previous_lifetime.filter(|lifetime| !lifetime.is_zero()))
        .unwrap_or(LIFETIME_DEFAULT);
    let issued = issue(&authority, &args.role, &hosts, lifetime)?;

    let write_result = match previous_lifetime {
        Some(_) => issued.renew(out),
        None => issued.write(out),
    };
    write_result.map_err(write_error(&args.out))?;
    if args.pkcs12 || out.join(pkcs12::KEY_STORE).exists() {
        pkcs12::write(&issued, out).map_err(write_error(&args.out))?;
    }

    show(&args.out, output)
}

/// Checks that a new certificate may be written to `out`. If `out` has a certificate of the same
/// role, returns the lifetime of that certificate.
fn check_replacement(
    args: &IssueArgs,
    out: &Path,
    authority: &Authority,
) -> Result<Option<Duration>, CliError> {
    let directory = args.out.display();
    if authority.is_missing_in(out) {
        let message = format!(
            "{directory}/{CA_FILE} does not have the CA of {}, so others may refuse the certificate",
            args.ca.display()
        );
        return Err(CliError::new(ErrorReason::Rejected, message)
            .hint("name the right CA with --ca, or first add it to all ca.crt: docs/guides/certificates.md"));
    }

    // A directory without a readable certificate has nothing that could be replaced by mistake.
    let Ok(credentials) = Credentials::load(out, GRACE_MAX) else {
        return Ok(None);
    };
    let previous = credentials.current();
    let previous_role = RoleMapping::builtin(previous.identity());
    if previous_role
        .as_ref()
        .is_some_and(|role| *role != args.role)
    {
        let message = format!("{directory} has the certificate of {}", previous.identity());
        return Err(
            CliError::new(ErrorReason::Rejected, message).hint("name another directory with --out")
        );
    }

    let lifetime = Duration::from_secs(previous.certificate().lifetime());
    Ok(previous_role.is_some().then_some(lifetime))
}

fn cluster(args: &ClusterArgs, output: Output) -> Result<(), CliError> {
    let ca = args.out.join("ca");
    let authority = Authority::new().map_err(failed)?;
    authority.write(&ca).map_err(|error| {
        CliError::new(ErrorReason::Failed, format!("{}: {error}", ca.display()))
            .hint("if there is a CA already, `trimtab cert issue` makes more certificates")
    })?;

    let mut written = Vec::new();
    let mut write_certificate =
        |name: String, role: &Role, hosts: &[String]| -> Result<(), CliError> {
            let directory = args.out.join(name);
            let issued = issue(&authority, role, hosts, args.lifetime)?;
            issued.write(&directory).map_err(write_error(&directory))?;
            written.push(describe(&directory)?);
            Ok(())
        };

    for (host, id) in args.hosts.iter().zip(1..) {
        let hosts = with_common_hosts(std::slice::from_ref(host));
        write_certificate(format!("replica-{id}"), &Role::Replica(Some(id)), &hosts)?;
    }
    let operator = Role::Operator(user_name().into());
    write_certificate(operator.to_string().replace('/', "-"), &operator, &[])?;

    output.result(&written, |written| {
        let mut text = format!(
            "{}: the CA. Keep its key off the replicas, and keep a copy\n",
            ca.display()
        );
        for certificate in written {
            let role = certificate.role.as_deref().unwrap_or_default();
            text.push_str(&format!("{}: {role}, until {}\n", certificate.directory, certificate.expires_at));
        }
        let operator_directory = written.last().map_or("", |certificate| &certificate.directory);
        text + &format!(
            "Start each replica with --tls and its directory. For yourself: export TRIMTAB_TLS={operator_directory}\n"
        )
    })
}

/// Issues a certificate that is valid from now on.
pub(crate) fn issue(
    authority: &Authority,
    role: &Role,
    hosts: &[String],
    lifetime: Duration,
) -> Result<IssuedCertificate, CliError> {
    let issued = authority.issue(role, hosts, SystemTime::now(), lifetime);
    issued.map_err(|error| {
        let hosts = hosts.join(", ");
        CliError::new(
            ErrorReason::InvalidArgument,
            format!("no certificate for {role} at {hosts}: {error}"),
        )
    })
}

/// The error when the files of a certificate cannot be written.
pub(crate) fn write_error(directory: &Path) -> impl FnOnce(io::Error) -> CliError {
    let directory = directory.display();
    move |error| CliError::new(ErrorReason::Failed, format!("{directory}: {error}"))
}

fn show(directory: &Path, output: Output) -> Result<(), CliError> {
    let info = describe(directory)?;
    output.result(&info, |info| {
        let role = match &info.role {
            Some(role) => role.clone(),
            None => "none, unless the replicas have a --role-mapping for it".to_owned(),
        };
        let expired = if info.expired { " (EXPIRED)" } else { "" };
        let valid_from = match &info.valid_from {
            Some(valid_from) => format!("begins     {valid_from} (NOT VALID YET)\n"),
            None => String::new(),
        };
        let cas = match info.ca_count {
            1 => "1 CA, ends".to_owned(),
            cas => format!("{cas} CAs, its own ends"),
        };
        format!(
            "directory  {}\nidentity   {}\nrole       {role}\n{valid_from}ends       {}{expired}\ntrusts     {cas} {}\n",
            info.directory, info.identity, info.expires_at, info.ca_expires_at
        )
    })
}

fn describe(directory: &Path) -> Result<CertificateInfo, CliError> {
    let credentials = Credentials::load(directory, GRACE_MAX).map_err(invalid)?;
    let loaded = credentials.current();
    let certificate = loaded.certificate();
    // Only built-in roles are known here, because the mappings are settings of the replicas.
    let role = RoleMapping::builtin(&certificate.identity);
    let expired = certificate.not_after < credentials::now();

    Ok(CertificateInfo {
        directory: directory.display().to_string(),
        identity: certificate.identity.to_string(),
        role: role.map(|role| role.to_string()),
        expires_at: format_time(certificate.not_after),
        expired,
        valid_from: (loaded.valid_from() > credentials::now())
            .then(|| format_time(loaded.valid_from())),
        ca_count: loaded.ca_count(),
        ca_expires_at: format_time(loaded.ca_not_after()),
    })
}

fn with_common_hosts(hosts: &[String]) -> Vec<String> {
    let mut names = hosts.to_vec();
    for host in COMMON_HOSTS {
        if !names.iter().any(|name| name == host) {
            names.push(host.to_owned());
        }
    }
    names
}

/// The name of the user, without characters that an identity cannot have.
fn user_name() -> String {
    let mut user = env::var("USER")
        .or_else(|_| env::var("LOGNAME"))
        .unwrap_or_default();
    user.retain(|character| character.is_ascii_alphanumeric() || "._-".contains(character));
    if user.is_empty() {
        "admin".to_owned()
    } else {
        user
    }
}

fn invalid(error: TlsError) -> CliError {
    CliError::new(ErrorReason::InvalidArgument, error.to_string())
}

fn failed(error: impl std::error::Error) -> CliError {
    CliError::new(ErrorReason::Failed, error.to_string())
}
