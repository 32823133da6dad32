//! Keeps the last view of each service on disk, so that a process can start while the registry is
//! unavailable.
//!
//! There is one file for each service and registry cluster. Processes may share the directory: a
//! file is written under a temporary name and renamed, so readers see either the old view or the
//! new one.

use std::fs::{self, DirEntry, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_client_core::watch::subscriptions::{Source, ViewState};
use trimtab_proto::v1 as wire;

use crate::error::Error;
use crate::registry::subscriptions::SharedSubscriptions;

/// The cached view is used when the registry has not answered after this time.
const REGISTRY_TIMEOUT: Duration = Duration::from_millis(500);

/// The minimum time between two writes of one service.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// The views of one registry in a directory.
#[derive(Debug)]
pub(crate) struct Cache {
    directory: PathBuf,
    /// The registry's replicas, as this process was configured.
    endpoints: Vec<String>,
}

/// The contents of a file. The update contains a checksum of its view.
#[derive(Clone, PartialEq, prost::Message)]
struct CachedView {
    /// The registry cluster that sent the view.
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    /// The replicas of that cluster. They distinguish two registries whose clients share the
    /// directory.
    #[prost(string, repeated, tag = "2")]
    endpoints: Vec<String>,
    #[prost(message, required, tag = "3")]
    update: wire::ViewUpdate,
}

/// Reads the cached view if the registry does not answer. Then writes each new view of the service,
/// until `stop` or until the service is no longer watched.
pub(crate) async fn run(
    cache: Arc<Cache>,
    subscriptions: Arc<SharedSubscriptions>,
    service: Arc<str>,
    mut view_state: watch::Receiver<ViewState>,
    stop: CancellationToken,
) {
    let work = async {
        let responded = view_state.wait_for(|state| !matches!(state, ViewState::Unknown));
        if timeout(REGISTRY_TIMEOUT, responded).await.is_err() {
            use_cached_view(&cache, &subscriptions, &service).await;
        }

        let mut last_error = None;
        loop {
            let newest = view_state.borrow_and_update().clone();
            let cache = Arc::clone(&cache);
            let name = Arc::clone(&service);
            let written = spawn_blocking(move || cache.write(&name, &newest)).await;

            // A lasting error is logged only once.
            let error = match written {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(error.to_string()),
                Err(error) => Some(error.to_string()),
            };
            if error.is_some() && error != last_error {
                tracing::warn!(%service, ?error, "cannot write the view to the cache directory");
            }
            last_error = error;

            sleep(WRITE_INTERVAL).await;
            if view_state.changed().await.is_err() {
                return;
            }
        }
    };

    tokio::select! {
        () = stop.cancelled() => {}
        () = work => {}
    }
}

/// Uses the cached view of a service if the registry has sent nothing yet.
pub(crate) async fn use_cached_view(
    cache: &Arc<Cache>,
    subscriptions: &SharedSubscriptions,
    service: &Arc<str>,
) {
    let cache = Arc::clone(cache);
    let name = Arc::clone(service);
    let Ok(Some((cached, age))) = spawn_blocking(move || cache.read(&name)).await else {
        return;
    };

    let revision = cached.revision();
    if subscriptions.use_cached_view(service, cached) {
        tracing::warn!(
            %service, revision, ?age,
            "the registry does not answer, using the cached view"
        );
    }
}

// === impl Cache ===

impl Cache {
    pub(crate) fn new(directory: PathBuf, endpoints: Vec<String>) -> Self {
        Self {
            directory,
            endpoints,
        }
    }

    /// The files with views of a service, from all registries.
    fn files(&self, service: &str) -> impl Iterator<Item = DirEntry> {
        let prefix = format!("{service}@");
        // A directory that is missing or cannot be read counts as an empty cache.
        let entries = fs::read_dir(&self.directory).into_iter().flatten();
        entries.filter_map(Result::ok).filter(move |file| {
            let name = file.file_name().to_string_lossy().into_owned();
            name.starts_with(&prefix) && name.ends_with(".view")
        })
    }

    /// Returns the newest view of a service from this registry, and its age.
    fn read(&self, service: &str) -> Option<(ViewState, Duration)> {
        let mut newest: Option<(ViewState, SystemTime)> = None;
        for file in self.files(service) {
            let modified = file
                .metadata()
                .and_then(|metadata| metadata.modified())
                .unwrap_or(SystemTime::UNIX_EPOCH);
            if newest
                .as_ref()
                .is_some_and(|(_, newest)| *newest > modified)
            {
                continue;
            }
            match self.read_file(&file.path(), service) {
                Ok(state) => newest = Some((state, modified)),
                Err(error) => {
                    tracing::warn!(file = %file.path().display(), %error, "cached view not used");
                }
            }
        }

        let (state, modified) = newest?;
        Some((state, modified.elapsed().unwrap_or_default()))
    }

    fn read_file(&self, path: &Path, service: &str) -> Result<ViewState, Error> {
        let malformed = |reason: String| Error::Malformed(format!("cached view: {reason}"));
        let bytes = fs::read(path).map_err(|error| malformed(error.to_string()))?;
        let cached =
            CachedView::decode(Bytes::from(bytes)).map_err(|error| malformed(error.to_string()))?;

        if cached.update.service != service {
            return Err(malformed(format!("it is of {:?}", cached.update.service)));
        }
        if !cached
            .endpoints
            .iter()
            .any(|endpoint| self.endpoints.contains(endpoint))
        {
            let endpoints = cached.endpoints.join(", ");
            return Err(malformed(format!("it is from the registry at {endpoints}")));
        }

        Ok(ViewState::Present {
            view: ReceivedView::decode(&cached.update)?,
            checksum: cached.update.checksum,
            source: Source::Disk {
                cluster: cached.cluster,
            },
        })
    }

    /// Writes a view that came from the registry. Removes the file of a service that the registry
    /// has removed.
    fn write(&self, service: &str, state: &ViewState) -> io::Result<()> {
        let file = |cluster: u64| {
            self.directory
                .join(format!("{service}@{cluster:016x}.view"))
        };

        match state {
            ViewState::Present {
                view,
                source: Source::Registry { cluster },
                ..
            } => {
                let cached = CachedView {
                    cluster: *cluster,
                    endpoints: self.endpoints.clone(),
                    update: view.encode(),
                };

                fs::create_dir_all(&self.directory)?;
                let path = file(*cluster);
                let is_first = !path.exists();
                replace(&path, &cached.encode_to_vec())?;
                if is_first {
                    self.remove_replaced(service, &path);
                }
                Ok(())
            }
            ViewState::Absent { cluster, .. } => match fs::remove_file(file(*cluster)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            },
            ViewState::Present { .. } | ViewState::Unknown => Ok(()),
        }
    }

    /// Removes the views of clusters that had these endpoints before the cluster of `current`.
    fn remove_replaced(&self, service: &str, current: &Path) {
        for path in self.files(service).map(|file| file.path()) {
            // `read_file` fails for the views of registries at other endpoints, so those are kept.
            if path != current && self.read_file(&path, service).is_ok() {
                // An error is ignored, because another process may have removed the file first.
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Replaces a file. After a power failure, the file has either the old or the new contents.
fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension(format!("{:08x}.tmp", rand::random::<u32>()));
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let written = options.open(&temporary).and_then(|mut file: File| {
        file.write_all(contents)?;
        file.sync_all()
    });
    let replaced = written.and_then(|()| fs::rename(&temporary, path));
    if replaced.is_err() {
        // Best effort: on a full disk a file can usually still be removed.
        let _ = fs::remove_file(&temporary);
    }
    replaced
}
