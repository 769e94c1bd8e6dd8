//! The roles of the nodes of a local cluster, as a person writes them.

/// Roles of a node, as named in `node.toml`.
pub(crate) const ROLES: [&str; 3] = ["ingress", "router", "store"];

/// Roles of one node. Nodes without an entry have all roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolesOf {
    /// Number of the node.
    pub node: u16,
    /// Some of `ingress`, `router` and `store`.
    pub roles: Vec<&'static str>,
}

/// Parses `ROLE,ROLE,...`.
pub fn parse_roles(text: &str) -> Result<Vec<&'static str>, String> {
    let known = |word: &str| ROLES.into_iter().find(|role| *role == word);
    let mut roles = Vec::new();
    for word in text.split(',') {
        let role = known(word)
            .ok_or_else(|| format!("{word:?} is not a role; roles are ingress, router, store"))?;
        if !roles.contains(&role) {
            roles.push(role);
        }
    }
    Ok(roles)
}

/// Parses `NODE=ROLE,ROLE,...`.
pub fn parse_roles_of(text: &str) -> Result<RolesOf, String> {
    let (node, roles) = text.split_once('=').ok_or("write NODE=ROLE,ROLE")?;
    let node = node.parse().map_err(|_| format!("{node:?} is not a node number"))?;
    Ok(RolesOf { node, roles: parse_roles(roles)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_parsed_and_unknown_ones_refused() {
        assert_eq!(parse_roles("ingress,store"), Ok(vec!["ingress", "store"]));
        assert_eq!(parse_roles_of("4=router"), Ok(RolesOf { node: 4, roles: vec!["router"] }));
        assert!(parse_roles("ingres").unwrap_err().contains("not a role"));
        assert!(parse_roles_of("ingress").is_err() && parse_roles_of("x=store").is_err());
    }
}
