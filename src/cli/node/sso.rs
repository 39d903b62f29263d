//! The flags of single sign-on, which `serve` and `quickstart` share.

use std::path::PathBuf;

use hamster_client::net::oidc;
use hamster_client::net::oidc::Provider;
use hamster_node::config::credentials::variable_or_file;
use hamster_node::config::sso::{Registration, SsoConfig};
use hamster_node::data_dir::files;
use hamster_node::data_dir::files::Secrecy;
use hamster_node::error::{Error, Result};

use crate::cli::environment::environment;

/// The flags of single sign-on.
#[derive(clap::Args)]
#[command(next_help_heading = "Single sign-on")]
pub struct SsoFlags {
    /// Issuer URL of the OpenID Connect provider for the console; register --console-url with the provider as the
    /// redirect URI
    #[arg(long, value_name = "URL", requires_all = ["sso_client_id", "console_url"])]
    sso_issuer: Option<String>,
    /// Client id of the console; set its secret, if it has one, in HAMSTER_SSO_CLIENT_SECRET
    #[arg(long, value_name = "ID", requires = "sso_issuer")]
    sso_client_id: Option<String>,
    /// Scope to request in addition to openid; repeatable [default: profile and email]
    #[arg(long, value_name = "SCOPE", requires = "sso_issuer")]
    sso_scope: Vec<String>,
    /// CA certificates (PEM) for the provider's HTTPS [default: the system's]
    #[arg(long, value_name = "FILE", requires = "sso_issuer")]
    sso_ca: Option<PathBuf>,
}

impl SsoFlags {
    /// Validates the flags. Returns `None` if single sign-on is off. This does not contact the provider, so a node can
    /// start while the provider is down.
    pub fn config(self, console_url: Option<&str>) -> Result<Option<SsoConfig>> {
        let (Some(issuer), Some(client_id), Some(console_url)) =
            (self.sso_issuer, self.sso_client_id, console_url)
        else {
            return Ok(None);
        };
        if !oidc::is_safe(console_url) || console_url.contains(['?', '#']) {
            return Err(Error::usage(format!(
                "cannot use {console_url} for single sign-on: --console-url must be an https URL without a query"
            )));
        }

        let ca = match &self.sso_ca {
            Some(path) => files::read(path, Secrecy::Public)?,
            None => Vec::new(),
        };
        let ca = String::from_utf8_lossy(&ca).into_owned();
        Provider::new(&issuer, &ca)
            .map_err(|why| Error::usage(format!("cannot use --sso-issuer and --sso-ca: {why}")))?;

        let scopes = if self.sso_scope.is_empty() {
            "profile email".to_owned()
        } else {
            self.sso_scope.join(" ")
        };
        Ok(Some(SsoConfig {
            issuer,
            ca,
            registration: Registration {
                client_id,
                client_secret: variable_or_file(&environment, "HAMSTER_SSO_CLIENT_SECRET")?,
                redirect_uri: console_url.to_owned(),
            },
            scope: format!("openid {scopes}"),
        }))
    }
}
