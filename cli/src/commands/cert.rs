//! `trimtab cert`: generates a CA, and issues and inspects certificates.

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

pub(crate) const EXAMPLES: &str = "\
Each certificate is stored in a directory containing tls.crt, tls.key and ca.crt. Pass it to any
command, replica, caller or instance with --tls DIR or TRIMTAB_TLS=DIR. To use your own CA, see
docs/guides/certificates.md.

Examples:
  trimtab cert cluster registry-1 registry-2 registry-3   a CA, three replicas and an operator
  trimtab serve --id 1 --listen 10.0.0.1:7070 --tls certs/replica-1
  trimtab cert issue service/catalog --out catalog-tls    for catalog's instances
  trimtab cert issue replica/1 --host registry-1 --out certs/replica-1   renew a certificate
  trimtab cert issue deployer/cart/catalog --out deploy-tls   can deploy these two services
  trimtab cert kubernetes --namespace trimtab --new-ca | kubectl apply -f -
  trimtab cert show certs/replica-1";

/// Default lifetime of a new certificate. Renewals keep the previous certificate's lifetime.
const LIFETIME_DEFAULT: Duration = Duration::from_secs(90 * 86_400);

/// Hostnames included in every replica certificate. The replicas need a name in common, because a
/// gRPC xDS client verifies them all against a single hostname.
const COMMON_HOSTS: [&str; 4] = ["trimtab", "localhost", "127.0.0.1", "::1"];

#[derive(Debug, Args)]
pub(crate) struct CertArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate a CA, a certificate for each replica and an operator certificate
    Cluster(ClusterArgs),
    /// Print new or renewed Secrets for the Helm chart, and generate an operator certificate
    Kubernetes(kubernetes::KubernetesArgs),
    /// Issue or renew a certificate
    Issue(IssueArgs),
    /// Show a certificate's identity, role and expiration
    Show(ShowArgs),
}

#[derive(Debug, Args)]
struct ClusterArgs {
    /// DNS name or IP address of each replica, ordered by replica ID
    #[arg(required = true, value_name = "HOST", value_parser = parse_host)]
    hosts: Vec<String>,

    /// Output directory. Each certificate gets its own subdirectory
    #[arg(long, default_value = "certs", value_name = "DIR")]
    out: PathBuf,

    /// Certificate validity period
    #[arg(long, default_value = "365d", value_parser = positive_duration, value_name = "DURATION")]
    lifetime: Duration,
}

#[derive(Debug, Args)]
struct IssueArgs {
    /// service/NAME, deployer/SERVICE[/SERVICE...], operator/NAME, reader/NAME, backup/NAME,
    /// proxy/NAME, source/NAME or replica/ID
    #[arg(value_name = "ROLE", value_parser = parse_role)]
    role: Role,

    /// CA directory created by `trimtab cert cluster` or `trimtab cert kubernetes`
    #[arg(long, default_value = "certs/ca", value_name = "DIR")]
    ca: PathBuf,

    /// Output directory for tls.crt, tls.key and ca.crt
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// DNS name or IP address that clients use to verify the server. Required for replicas. Can be
    /// repeated
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    host: Vec<String>,

    /// Certificate validity period [default: same as the certificate being renewed, or 90d]
    #[arg(long, value_parser = positive_duration, value_name = "DURATION")]
    lifetime: Option<Duration>,
}

#[derive(Debug, Args)]
struct ShowArgs {
    /// Certificate directory [default: the value of --tls or TRIMTAB_TLS]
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

/// Printable summary of a certificate directory.
#[derive(Debug, Serialize)]
struct CertificateInfo {
    directory: String,
    identity: String,
    /// The identity's built-in role, or `None` if it needs a `--role-mapping` on the replicas.
    role: Option<String>,
    expires_at: String,
    expired: bool,
    /// Start of the validity period. Only set if the certificate isn't valid yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    valid_from: Option<String>,
    /// Number of trusted CAs in `ca.crt`.
    ca_count: usize,
    /// When the issuing CA expires.
    ca_expires_at: String,
    ca_expired: bool,
}

pub(crate) fn run(args: &CertArgs, global: &GlobalArgs, output: Output) -> Result<(), CliError> {
    match &args.command {
        Command::Cluster(args) => generate_cluster_certificates(args, output),
        Command::Kubernetes(args) => kubernetes::run(args, output),
        Command::Issue(args) => issue_to_directory(args, output),
        Command::Show(args) => match args.directory.as_deref().or(global.tls_dir()) {
            Some(directory) => show(directory, output),
            None => Err(CliError::new(
                ErrorReason::Usage,
                "no certificate directory specified; pass one as an argument, or set --tls or \
                 TRIMTAB_TLS",
            )),
        },
    }
}

fn issue_to_directory(args: &IssueArgs, output: Output) -> Result<(), CliError> {
    let authority = Authority::read(&args.ca).map_err(invalid_argument_error)?;
    if matches!(args.role, Role::Replica(_)) && args.host.is_empty() {
        let message = format!(
            "{} needs a hostname so that clients can verify it",
            args.role
        );
        return Err(CliError::new(ErrorReason::Usage, message)
            .hint("list each of the replica's hostnames, even when renewing: --host registry-1"));
    }

    let hosts = match args.role {
        Role::Replica(_) => with_common_hosts(&args.host),
        _ => args.host.clone(),
    };

    // Hold the output directory open, so that another user can't substitute a different directory
    // between `check_replacement` and the write.
    let open_directory = OpenDirectory::open(&args.out).ok();
    let out = open_directory
        .as_ref()
        .map_or(&*args.out, OpenDirectory::path);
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

    show(&args.out, output)
}

/// Checks that it's safe to write a new certificate to `out`.
///
/// If `out` already contains a certificate for the same role, returns that certificate's lifetime.
fn check_replacement(
    args: &IssueArgs,
    out: &Path,
    authority: &Authority,
) -> Result<Option<Duration>, CliError> {
    let directory = args.out.display();
    if authority.is_missing_in(out) {
        let message = format!(
            "{directory}/{CA_FILE} does not include the CA in {}, so peers may reject the \
             certificate",
            args.ca.display()
        );
        return Err(CliError::new(ErrorReason::Rejected, message).hint(
            "select the correct CA with --ca, or add this one to every ca.crt first; see \
                 docs/guides/certificates.md",
        ));
    }

    // Without a readable certificate, there is nothing to overwrite by accident.
    let Ok(credentials) = Credentials::load(out, GRACE_MAX) else {
        return Ok(None);
    };
    let previous = credentials.current();
    let Some(previous_role) = RoleMapping::builtin(previous.identity()) else {
        return Ok(None);
    };
    if previous_role != args.role {
        let message = format!(
            "{directory} already contains a certificate for {}",
            previous.identity()
        );
        return Err(CliError::new(ErrorReason::Rejected, message)
            .hint("choose a different directory with --out"));
    }

    let lifetime = Duration::from_secs(previous.certificate().lifetime());
    Ok(Some(lifetime))
}

fn generate_cluster_certificates(args: &ClusterArgs, output: Output) -> Result<(), CliError> {
    let ca = args.out.join("ca");
    let authority = Authority::new().map_err(failure_error)?;
    authority.write(&ca).map_err(|error| {
        CliError::new(
            ErrorReason::Failed,
            format!("failed to write the CA to {}: {error}", ca.display()),
        )
        .hint("to issue more certificates from an existing CA, use `trimtab cert issue`")
    })?;

    let mut certificates = Vec::new();
    let mut write_certificate =
        |name: String, role: &Role, hosts: &[String]| -> Result<(), CliError> {
            let directory = args.out.join(name);
            let issued = issue(&authority, role, hosts, args.lifetime)?;
            issued.write(&directory).map_err(write_error(&directory))?;
            certificates.push(describe(&directory)?);
            Ok(())
        };

    for (host, id) in args.hosts.iter().zip(1..) {
        let hosts = with_common_hosts(std::slice::from_ref(host));
        write_certificate(format!("replica-{id}"), &Role::Replica(Some(id)), &hosts)?;
    }
    let operator = Role::Operator(user_name().into());
    write_certificate(operator.to_string().replace('/', "-"), &operator, &[])?;

    output.result(&certificates, |certificates| {
        let mut text = format!(
            "{}: CA. Back it up, and keep its key off the replicas\n",
            ca.display()
        );
        for certificate in certificates {
            let role = certificate.role.as_deref().unwrap_or_default();
            text.push_str(&format!(
                "{}: {role}, expires {}\n",
                certificate.directory, certificate.expires_at
            ));
        }
        let operator_directory = certificates
            .last()
            .map_or("", |certificate| &certificate.directory);
        text + &format!(
            "Start each replica with --tls set to its directory. To use your operator \
             certificate: export TRIMTAB_TLS={operator_directory}\n"
        )
    })
}

/// Issues a certificate that is valid immediately.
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
            format!("failed to issue a certificate for {role} with hosts [{hosts}]: {error}"),
        )
    })
}

/// Returns a `map_err` adapter for failures to write a certificate to `directory`.
pub(crate) fn write_error(directory: &Path) -> impl FnOnce(io::Error) -> CliError {
    let directory = directory.display();
    move |error| {
        CliError::new(
            ErrorReason::Failed,
            format!("failed to write to {directory}: {error}"),
        )
    }
}

fn show(directory: &Path, output: Output) -> Result<(), CliError> {
    let info = describe(directory)?;
    output.result(&info, |info| {
        let role = match &info.role {
            Some(role) => role.clone(),
            None => "none, unless the replicas have a --role-mapping for it".to_owned(),
        };
        let expired = if info.expired { " (EXPIRED)" } else { "" };
        let ca_expired = if info.ca_expired { " (EXPIRED)" } else { "" };
        let valid_from = match &info.valid_from {
            Some(valid_from) => format!("starts     {valid_from} (NOT VALID YET)\n"),
            None => String::new(),
        };
        let cas = match info.ca_count {
            1 => "1 CA, expires".to_owned(),
            cas => format!("{cas} CAs, issuer expires"),
        };
        format!(
            "directory  {}\nidentity   {}\nrole       {role}\n{valid_from}expires    \
             {}{expired}\ntrusts     {cas} {}{ca_expired}\n",
            info.directory, info.identity, info.expires_at, info.ca_expires_at
        )
    })
}

fn describe(directory: &Path) -> Result<CertificateInfo, CliError> {
    let credentials = Credentials::load(directory, GRACE_MAX).map_err(invalid_argument_error)?;
    let loaded = credentials.current();
    let certificate = loaded.certificate();
    // Custom role mappings are configured on the replicas, so only built-in roles are known here.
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
        ca_expired: loaded.ca_not_after() < credentials::now(),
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

/// Returns the current username, stripped of characters that are invalid in an identity.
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

fn invalid_argument_error(error: TlsError) -> CliError {
    CliError::new(ErrorReason::InvalidArgument, error.to_string())
}

fn failure_error(error: impl std::error::Error) -> CliError {
    CliError::new(ErrorReason::Failed, error.to_string())
}
