//! Commands for users and roles.

use std::io::BufRead;

use bytes::Bytes;
use castd_client::prefix_end;
use castd_common::cli::{self, Failure};
use castd_common::outln;
use castd_proto::authpb::permission::Type;
use castd_proto::authpb::{Permission, UserAddOptions};
use castd_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use super::Context;
use super::args::{Auth, Global, PermissionRange, Role, User};
use super::connect::{ask_password, describe};

/// Stands for the end of all keys.
const ALL: &[u8] = b"\0";

pub(super) async fn auth(global: &Global, command: Auth) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    match command {
        Auth::Enable => {
            enable(&context).await?;
            outln!("Authentication Enabled")?;
        }
        Auth::Disable => {
            context.connection.call(AuthDisableRequest {}).await?;
            outln!("Authentication Disabled")?;
        }
        Auth::Status => {
            let response = context.connection.call(AuthStatusRequest {}).await?;
            return context.printer.print(&response, || {
                let enabled = response.enabled;
                let revision = response.auth_revision;
                format!("Authentication Status: {enabled}\nAuthRevision: {revision}\n")
            });
        }
    }
    Ok(())
}

/// Enables authentication. Creates the role `root` and gives it to the user `root` if necessary.
async fn enable(context: &Context) -> Result<(), Failure> {
    let connection = &context.connection;
    match connection.request(AuthEnableRequest {}).await {
        Err(status) if status.message() == "etcdserver: root user does not have root role" => {
            let name = "root".to_owned();
            connection.call(AuthRoleAddRequest { name }).await?;
            let user = "root".to_owned();
            let role = "root".to_owned();
            connection.call(AuthUserGrantRoleRequest { user, role }).await?;
            connection.call(AuthEnableRequest {}).await.map(|_| ())
        }
        result => result.map(|_| ()).map_err(|status| Failure::new(1, describe(&status))),
    }
}

/// The only argument.
fn only(args: Vec<String>, missing: &str) -> Result<String, Failure> {
    match <[String; 1]>::try_from(args) {
        Ok([argument]) => Ok(argument),
        Err(_) => Err(Failure::bad_arguments(missing)),
    }
}

fn pair(args: Vec<String>, missing: &str) -> Result<(String, String), Failure> {
    match <[String; 2]>::try_from(args) {
        Ok([first, second]) => Ok((first, second)),
        Err(_) => Err(Failure::bad_arguments(missing)),
    }
}

fn none(args: &[String], text: &str) -> Result<(), Failure> {
    if args.is_empty() { Ok(()) } else { Err(Failure::bad_arguments(text)) }
}

pub(super) async fn user(global: &Global, command: User) -> Result<(), Failure> {
    match command {
        User::Add { interactive, new_user_password, no_password, args } => {
            let argument = only(args, "user add command requires user name as its argument")?;
            let (name, password) = match argument.split_once(':') {
                _ if no_password => (argument, String::new()),
                _ if !new_user_password.is_empty() => (argument, new_user_password),
                Some(("", _)) => {
                    return Err(Failure::bad_arguments("empty user name is not allowed"));
                }
                Some((name, password)) => (name.to_owned(), password.to_owned()),
                None => {
                    let password = new_password(&argument, interactive)?;
                    (argument, password)
                }
            };
            let context = Context::new(global).await?;
            let options = Some(UserAddOptions { no_password });
            let request = AuthUserAddRequest {
                name: name.clone(),
                password,
                options,
                ..AuthUserAddRequest::default()
            };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || format!("User {name} created\n"))
        }
        User::Delete { args } => {
            let name = only(args, "user delete command requires user name as its argument")?;
            let context = Context::new(global).await?;
            let request = AuthUserDeleteRequest { name: name.clone() };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || format!("User {name} deleted\n"))
        }
        User::Get { detail, args } => {
            let name = only(args, "user get command requires user name as its argument")?;
            let context = Context::new(global).await?;
            let request = AuthUserGetRequest { name: name.clone() };
            let response = context.connection.call(request).await?;
            if !detail {
                let roles = response.roles.iter().map(|role| format!(" {role}"));
                let roles: String = roles.collect();
                return context
                    .printer
                    .print(&response, || format!("User: {name}\nRoles:{roles}\n"));
            }
            outln!("User: {name}")?;
            for role in response.roles {
                cli::write(b"\n")?;
                let response =
                    context.connection.call(AuthRoleGetRequest { role: role.clone() }).await?;
                context.printer.print(&response, || permissions(&role, &response))?;
            }
            Ok(())
        }
        User::List { args } => {
            none(&args, "user list command requires no arguments")?;
            let context = Context::new(global).await?;
            let response = context.connection.call(AuthUserListRequest {}).await?;
            context.printer.print(&response, || lines(&response.users))
        }
        User::Passwd { interactive, args } => {
            let name = only(args, "user passwd command requires user name as its argument")?;
            let password = new_password(&name, interactive)?;
            let context = Context::new(global).await?;
            let request = AuthUserChangePasswordRequest {
                name,
                password,
                ..AuthUserChangePasswordRequest::default()
            };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || "Password updated\n".to_owned())
        }
        User::GrantRole { args } => {
            let missing = "user grant command requires user name and role name as its argument";
            let (user, role) = pair(args, missing)?;
            let context = Context::new(global).await?;
            let request = AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || format!("Role {role} is granted to user {user}\n"))
        }
        User::RevokeRole { args } => {
            let missing = "user revoke-role requires user name and role name as its argument";
            let (name, role) = pair(args, missing)?;
            let context = Context::new(global).await?;
            let request = AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
            let response = context.connection.call(request).await?;
            context
                .printer
                .print(&response, || format!("Role {role} is revoked from user {name}\n"))
        }
    }
}

fn lines(names: &[String]) -> String {
    names.iter().map(|name| format!("{name}\n")).collect()
}

/// Asks for a new password twice, or reads it from standard input.
fn new_password(name: &str, interactive: bool) -> Result<String, Failure> {
    if !interactive {
        let mut line = String::new();
        std::io::stdin().lock().read_line(&mut line)?;
        return Ok(line.split_whitespace().next().unwrap_or_default().to_owned());
    }
    let failed = |failure: Failure| {
        Failure::bad_arguments(format!("failed to ask password: {}", failure.text))
    };
    let password = ask_password(&format!("Password of {name}: ")).map_err(failed)?;
    if password.is_empty() {
        return Err(Failure::bad_arguments("empty password"));
    }
    let prompt = format!("Type password of {name} again for confirmation: ");
    if ask_password(&prompt).map_err(failed)? == password {
        Ok(password)
    } else {
        Err(Failure::bad_arguments("given passwords are different"))
    }
}

pub(super) async fn role(global: &Global, command: Role) -> Result<(), Failure> {
    match command {
        Role::Add { args } => {
            let name = only(args, "role add command requires role name as its argument")?;
            let context = Context::new(global).await?;
            let request = AuthRoleAddRequest { name: name.clone() };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || format!("Role {name} created\n"))
        }
        Role::Delete { args } => {
            let role = only(args, "role delete command requires role name as its argument")?;
            let context = Context::new(global).await?;
            let request = AuthRoleDeleteRequest { role: role.clone() };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || format!("Role {role} deleted\n"))
        }
        Role::Get { args } => {
            let role = only(args, "role get command requires role name as its argument")?;
            let context = Context::new(global).await?;
            let request = AuthRoleGetRequest { role: role.clone() };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || permissions(&role, &response))
        }
        Role::List { args } => {
            none(&args, "role list command requires no arguments")?;
            let context = Context::new(global).await?;
            let response = context.connection.call(AuthRoleListRequest {}).await?;
            context.printer.print(&response, || lines(&response.roles))
        }
        Role::GrantPermission { range, args } => {
            let [name, kind, keys @ ..] = &args[..] else { return Err(missing_permission()) };
            if keys.is_empty() {
                return Err(missing_permission());
            }
            let kind_of = |name: &str| Type::from_str_name(&name.to_uppercase());
            let Some(kind) = kind_of(kind) else {
                return Err(Failure::bad_arguments(format!("invalid permission type: {kind}")));
            };
            let (key, range_end) = permission_range(keys, &range)?;
            let context = Context::new(global).await?;
            let perm = Some(Permission { perm_type: kind.into(), key, range_end });
            let request = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || format!("Role {name} updated\n"))
        }
        Role::RevokePermission { range, args } => {
            let missing = "role revoke-permission command requires role name and key [endkey] as its \
                           argument";
            let [role, keys @ ..] = &args[..] else { return Err(Failure::bad_arguments(missing)) };
            let [shown, ..] = keys else { return Err(Failure::bad_arguments(missing)) };
            let (key, range_end) = permission_range(keys, &range)?;
            let context = Context::new(global).await?;
            let request = AuthRoleRevokePermissionRequest {
                role: role.clone(),
                key,
                range_end: range_end.clone(),
            };
            let response = context.connection.call(request).await?;
            context.printer.print(&response, || match &range_end[..] {
                b"" => format!("Permission of key {shown} is revoked from role {role}\n"),
                ALL => format!(
                    "Permission of range [{shown}, <open ended> is revoked from role {role}\n"
                ),
                end => format!(
                    "Permission of range [{shown}, {}) is revoked from role {role}\n",
                    String::from_utf8_lossy(end)
                ),
            })
        }
    }
}

fn missing_permission() -> Failure {
    Failure::bad_arguments(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

/// Key and end of the range of a permission.
fn permission_range(keys: &[String], range: &PermissionRange) -> Result<(Bytes, Bytes), Failure> {
    let key = Bytes::copy_from_slice(keys[0].as_bytes());
    let end = match (range.prefix, range.from_key, keys.get(1)) {
        (true, true, _) => {
            let text = "--from-key and --prefix flags are mutually exclusive";
            return Err(Failure::bad_arguments(text));
        }
        (true, _, Some(_)) => {
            return Err(Failure::bad_arguments("unexpected endkey argument with --prefix flag"));
        }
        (_, true, Some(_)) => {
            return Err(Failure::bad_arguments("unexpected endkey argument with --from-key flag"));
        }
        (false, false, Some(end)) => Bytes::copy_from_slice(end.as_bytes()),
        (false, false, None) => Bytes::new(),
        (true, ..) if !key.is_empty() => prefix_end(&key),
        _ => Bytes::from_static(ALL),
    };
    let key = if key.is_empty() { Bytes::from_static(ALL) } else { key };
    Ok((key, end))
}

/// The permissions of a role, for people.
fn permissions(role: &str, response: &AuthRoleGetResponse) -> String {
    if role == "root" && response.perm.is_empty() {
        return "Role root\nKV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>\n".to_owned();
    }
    let of_kind = |kind: Type| -> String {
        let has_kind =
            |permission: &&Permission| [kind, Type::Readwrite].contains(&permission.perm_type());
        response.perm.iter().filter(has_kind).map(permission_line).collect()
    };
    format!("Role {role}\nKV Read:\n{}KV Write:\n{}", of_kind(Type::Read), of_kind(Type::Write))
}

fn permission_line(permission: &Permission) -> String {
    let key = String::from_utf8_lossy(&permission.key);
    let range = match &permission.range_end[..] {
        b"" => return format!("\t{key}\n"),
        ALL => format!("[{key}, <open ended>"),
        end => format!("[{key}, {})", String::from_utf8_lossy(end)),
    };
    let is_prefix = !key.is_empty() && prefix_end(&permission.key) == permission.range_end;
    let prefix = if is_prefix { format!(" (prefix {key})") } else { String::new() };
    format!("\t{range}{prefix}\n")
}
