//! Lists sources, and decides which of their namespaces may have instances of a service.

use trimtab_client::Error;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::change::ChangeOptions;
use crate::stubs::sources;

impl AdminClient {
    /// Returns the sources that have instances or are connected, and the allowed namespaces.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
    pub async fn sources(&self) -> Result<wire::ListSourcesResponse, Error> {
        self.read("ListSources", |channel| async move {
            let request = wire::ListSourcesRequest {};
            sources(channel).list_sources(request).await
        })
        .await
    }

    /// Lets one namespace of a source have instances of a service. The service need not exist.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
    pub async fn allow_source(
        &self,
        namespace: &wire::AllowedNamespace,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.set_allowed(namespace, false, options).await
    }

    /// Removes the instances that one namespace has of a service, and refuses new ones. If the
    /// service then has no ready instance, this needs `force`.
    ///
    /// # Errors
    /// A safety check refuses a change that needs `force`. [`AdminClient`] lists the errors.
    pub async fn deny_source(
        &self,
        namespace: &wire::AllowedNamespace,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.set_allowed(namespace, true, options).await
    }

    /// Removes all instances of a source, or of one of its namespaces. If a service then has no
    /// ready instance, this needs `force`.
    ///
    /// # Errors
    /// [`Error::NotFound`]: the registry does not know the source. A safety check refuses a change
    /// that needs `force`. [`AdminClient`] lists the other errors.
    pub async fn remove_source(
        &self,
        source: &str,
        namespace: Option<&str>,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.change("RemoveSource", options, |channel, options| {
            let request = wire::RemoveSourceRequest {
                source: source.to_owned(),
                namespace: namespace.unwrap_or_default().to_owned(),
                options: Some(options),
            };
            async move { sources(channel).remove_source(request).await }
        })
        .await
        .map(|response| response.change.unwrap_or_default())
    }

    async fn set_allowed(
        &self,
        namespace: &wire::AllowedNamespace,
        deny: bool,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.change("AllowSource", options, |channel, options| {
            let request = wire::AllowSourceRequest {
                service: namespace.service.clone(),
                source: namespace.source.clone(),
                namespace: namespace.namespace.clone(),
                deny,
                options: Some(options),
            };
            async move { sources(channel).allow_source(request).await }
        })
        .await
        .map(|response| response.change.unwrap_or_default())
    }
}
