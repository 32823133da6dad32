//! Manages sources and which services their namespaces may register.

use trimtab_client::Error;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::change::ChangeOptions;
use crate::stubs::sources;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Allow,
    Deny,
}

impl AdminClient {
    /// Lists the sources that are connected or have instances, along with the allowed namespaces.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn sources(&self) -> Result<wire::ListSourcesResponse, Error> {
        self.read("ListSources", |channel| async move {
            let request = wire::ListSourcesRequest {};
            sources(channel).list_sources(request).await
        })
        .await
    }

    /// Allows a source's namespace to register instances of a service, which needn't exist yet.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn allow_source(
        &self,
        namespace: &wire::AllowedNamespace,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.update_namespace_access(namespace, Access::Allow, options)
            .await
    }

    /// Removes a namespace's instances from a service and blocks it from registering new ones.
    ///
    /// # Errors
    /// Unless `force` is set, fails if the service would be left with no ready instances. See also
    /// the [common errors](AdminClient#errors).
    pub async fn deny_source(
        &self,
        namespace: &wire::AllowedNamespace,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.update_namespace_access(namespace, Access::Deny, options)
            .await
    }

    /// Removes all of a source's instances, or only those in `namespace`.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the source is unknown. Unless `force` is set, fails if a
    /// service would be left with no ready instances. See also the [common
    /// errors](AdminClient#errors).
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

    async fn update_namespace_access(
        &self,
        namespace: &wire::AllowedNamespace,
        access: Access,
        options: &ChangeOptions,
    ) -> Result<wire::SourceChange, Error> {
        self.change("AllowSource", options, |channel, options| {
            let request = wire::AllowSourceRequest {
                service: namespace.service.clone(),
                source: namespace.source.clone(),
                namespace: namespace.namespace.clone(),
                deny: access == Access::Deny,
                options: Some(options),
            };
            async move { sources(channel).allow_source(request).await }
        })
        .await
        .map(|response| response.change.unwrap_or_default())
    }
}
