//! The settings of single sign-on.

use zeroize::Zeroizing;

/// Hamster's registration at a provider.
#[derive(Clone)]
pub struct Registration {
    /// The client id, which is the audience of the ID tokens.
    pub client_id: String,
    /// `None` for a public client.
    pub client_secret: Option<Zeroizing<String>>,
    /// The URL to which the provider sends the browser back.
    pub redirect_uri: String,
}

/// The provider through which people sign in.
#[derive(Clone)]
pub struct SsoConfig {
    /// The provider's URL, as in the `iss` claim.
    pub issuer: String,
    /// The CA certificates for the provider's HTTPS, PEM; empty for those of the system.
    pub ca: String,
    /// Hamster's registration at the provider.
    pub registration: Registration,
    /// The scopes to ask for, separated by spaces.
    pub scope: String,
}

impl std::fmt::Debug for SsoConfig {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SsoConfig")
            .field("issuer", &self.issuer)
            .finish_non_exhaustive()
    }
}
