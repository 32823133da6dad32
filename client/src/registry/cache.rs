//! Caches each service's latest view on disk, so that a process can start during a registry outage.
//!
//! There is one file per service and cluster. Files are replaced by atomic rename, so multiple
//! processes can safely share the directory.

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

use crate::registry::subscriptions::SharedSubscriptions;

/// How long to wait for the registry before using the cached view.
const REGISTRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum interval between cache writes for a service.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// A directory of cached views for one registry.
#[derive(Debug)]
pub(crate) struct Cache {
    directory: PathBuf,
    /// The registry endpoints that this client is configured with.
    endpoints: Vec<String>,
}

/// The cache file format. The checksum in `update` detects corruption.
#[derive(Clone, PartialEq, prost::Message)]
struct CacheFile {
    /// The registry cluster that sent the view.
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    /// The registry endpoints configured in the process that wrote this file. In a shared
    /// directory, they identify which registry the file belongs to.
    #[prost(string, repeated, tag = "2")]
    endpoints: Vec<String>,
    #[prost(message, required, tag = "3")]
    update: wire::ViewUpdate,
}

/// Why a cache file can't be used.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("belongs to service {0:?}")]
    WrongService(String),
    #[error("belongs to the registry at {endpoints}")]
    WrongRegistry { endpoints: String },
    #[error("the file is corrupt")]
    Corrupt,
}

/// Maintains a service's cache until `stop` is canceled or the service is no longer watched.
///
/// This loads the cached view if the registry is slow to respond, and saves new views as they
/// arrive.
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
            let result = spawn_blocking(move || cache.write(&name, &newest)).await;

            // Log a recurring error only once.
            let error = match result {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(error.to_string()),
                Err(error) => Some(error.to_string()),
            };
            if error.is_some() && error != last_error {
                tracing::warn!(%service, ?error, "failed to write the view to the cache directory");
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

/// Loads a service's cached view, unless the registry has already responded.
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
            "the registry is not responding; using the cached view"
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

    /// Returns a service's cache files, including those from other registries.
    fn files(&self, service: &str) -> impl Iterator<Item = DirEntry> {
        let prefix = format!("{service}@");
        // A directory that is missing or cannot be read counts as an empty cache.
        let entries = fs::read_dir(&self.directory).into_iter().flatten();
        entries.filter_map(Result::ok).filter(move |file| {
            let name = file.file_name().to_string_lossy().into_owned();
            name.starts_with(&prefix) && name.ends_with(".view")
        })
    }

    /// Returns this registry's most recently cached view of `service`, and its age.
    fn read(&self, service: &str) -> Option<(ViewState, Duration)> {
        let mut newest: Option<(ViewState, SystemTime)> = None;
        for file in self.files(service) {
            let modified = file
                .metadata()
                .and_then(|metadata| metadata.modified())
                .unwrap_or(SystemTime::UNIX_EPOCH);
            if newest
                .as_ref()
                .is_some_and(|(_, newest_modified)| *newest_modified > modified)
            {
                continue;
            }
            match self.read_file(&file.path(), service) {
                Ok(state) => newest = Some((state, modified)),
                Err(error) => {
                    tracing::warn!(file = %file.path().display(), %error, "ignoring cached view");
                }
            }
        }

        let (state, modified) = newest?;
        Some((state, modified.elapsed().unwrap_or_default()))
    }

    fn read_file(&self, path: &Path, service: &str) -> Result<ViewState, ReadError> {
        let bytes = fs::read(path)?;
        let cached = CacheFile::decode(Bytes::from(bytes))?;

        if cached.update.service != service {
            return Err(ReadError::WrongService(cached.update.service));
        }

        let is_same_registry = cached
            .endpoints
            .iter()
            .any(|endpoint| self.endpoints.contains(endpoint));
        if !is_same_registry {
            let endpoints = cached.endpoints.join(", ");
            return Err(ReadError::WrongRegistry { endpoints });
        }

        Ok(ViewState::Present {
            view: ReceivedView::decode(&cached.update).map_err(|_| ReadError::Corrupt)?,
            checksum: cached.update.checksum,
            source: Source::Disk {
                cluster: cached.cluster,
            },
        })
    }

    /// Saves a view from the registry, or deletes the cache file if the service no longer exists.
    fn write(&self, service: &str, state: &ViewState) -> io::Result<()> {
        let path_for = |cluster: u64| {
            self.directory
                .join(format!("{service}@{cluster:016x}.view"))
        };

        match state {
            ViewState::Present {
                view,
                source: Source::Registry { cluster },
                ..
            } => {
                let cached = CacheFile {
                    cluster: *cluster,
                    endpoints: self.endpoints.clone(),
                    update: view.encode(),
                };

                fs::create_dir_all(&self.directory)?;
                let path = path_for(*cluster);
                let is_new_file = !path.exists();
                write_atomically(&path, &cached.encode_to_vec())?;
                if is_new_file {
                    self.remove_earlier_clusters(service, &path);
                }
                Ok(())
            }
            ViewState::Absent { cluster, .. } => match fs::remove_file(path_for(*cluster)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            },
            ViewState::Present { .. } | ViewState::Unknown => Ok(()),
        }
    }

    /// Deletes views cached from earlier clusters at the same endpoints, keeping `current`.
    fn remove_earlier_clusters(&self, service: &str, current: &Path) {
        for path in self.files(service).map(|file| file.path()) {
            // Only delete files that `read_file` accepts, since any other file may belong to a
            // different registry.
            if path != current && self.read_file(&path, service).is_ok() {
                // Ignore errors, since another process may have removed the file first.
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Replaces a file atomically, so that a power failure leaves either the old or the new contents.
fn write_atomically(path: &Path, contents: &[u8]) -> io::Result<()> {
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
