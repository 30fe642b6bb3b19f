//! The identity behind an administrative request, which decides what the response may show.

/// The identity behind a request, by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Requester {
    /// An admin, or a coordinator that has checked the rights itself. It may make any request.
    Operator(String),
    /// An identity that runs programs. It may see and cancel only its own jobs.
    Owner(String),
}

impl Requester {
    /// Whose cached results a request covers if it names the owner `named`. `None` means all.
    ///
    /// # Errors
    /// A user has named somebody else.
    pub fn select_owner(&self, named: Option<String>) -> Result<Option<String>, String> {
        match (self, named) {
            (Self::Operator(_), named) => Ok(named),
            (Self::Owner(name), Some(other)) if other != *name => Err(format!(
                "only an admin may name another owner, and {name} is not one: omit --owner"
            )),
            (Self::Owner(name), _) => Ok(Some(name.clone())),
        }
    }

    /// Whether the requester may see and cancel a job of `owner`.
    pub fn may_access(&self, owner: &str) -> bool {
        match self {
            Self::Operator(_) => true,
            Self::Owner(name) => name == owner,
        }
    }
}
