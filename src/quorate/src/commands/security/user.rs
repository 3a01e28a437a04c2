//! `quorate user`: manages SCRAM users. The keys are derived in this process, so no node ever sees a password (SEC-14).

use std::fs;
use std::io;
use std::path::Path;

use quorate_auth::{ScramKeys, ScramMechanism, Secret, draw_password};
use quorate_client::LockoutCheck;
use quorate_net::tls::{CA_FILE, LOGIN_FILE};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use serde_json::json;

use crate::client::client;
use crate::commands::security::args::{PasswordArgs, UserCommand};
use crate::commands::security::client_files::{create_folder, write_file, write_kafka_settings};
use crate::commands::security::{alter, describe, propose};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::login::ask_for_password;
use crate::output::{self, Column};

pub(crate) async fn run(global: &Global, command: UserCommand) -> Outcome {
    match command {
        UserCommand::Create { user, is_super } => {
            let change = |user| Change::CreateUser(v1::UserPassword { is_super, ..user });
            set_password(
                global,
                &user,
                change,
                if is_super {
                    "was created as a super user"
                } else {
                    "was created"
                },
            )
            .await
        }
        UserCommand::Password(user) => {
            set_password(global, &user, Change::SetPassword, "has a new password").await
        }
        UserCommand::Delete { name } => {
            let message = format!("user {name} was deleted");
            alter(
                global,
                [Change::DeleteUser(name)],
                LockoutCheck::Enforce,
                &message,
            )
            .await
        }
        UserCommand::List => list(global).await,
    }
}

/// Derives a user's keys for both SCRAM mechanisms.
pub(crate) fn with_password(name: &str, password: &str) -> v1::UserPassword {
    let secret = Secret::new(password);
    let keys =
        ScramMechanism::ALL.map(|mechanism| ScramKeys::derive(mechanism, &secret, rand::random()));
    v1::UserPassword {
        name: name.to_owned(),
        keys: keys.iter().map(quorate_wire::keys_to_proto).collect(),
        is_super: false,
    }
}

fn read_password(file: &Path) -> io::Result<String> {
    let text = if file == Path::new("-") {
        ask_for_password()?
    } else {
        fs::read_to_string(file)?
    };
    match text.trim() {
        line if line.is_empty() || line.contains(char::is_control) => Err(io::Error::other(
            "the password must be a single, non-empty line",
        )),
        line => Ok(line.to_owned()),
    }
}

/// Writes a user's credentials directory. The trusted CAs are copied from `trusted`, the credentials directory with
/// which this command connects to the cluster.
pub(crate) fn write_login(
    folder: &Path,
    trusted: Option<&Path>,
    name: &str,
    password: &str,
) -> io::Result<()> {
    if let Some(authorities) = trusted.and_then(|directory| fs::read(directory.join(CA_FILE)).ok())
    {
        write_file(folder, CA_FILE, &authorities)?;
    }
    write_file(
        folder,
        LOGIN_FILE,
        format!("{name}:{password}\n").as_bytes(),
    )?;
    write_kafka_settings(folder)
}

async fn set_password(
    global: &Global,
    args: &PasswordArgs,
    change: impl FnOnce(v1::UserPassword) -> Change,
    result_text: &str,
) -> Outcome {
    let name = &args.name;
    if name.contains(':') {
        return Err(
            Failure::usage("nothing was changed", "a user name cannot contain a colon")
                .hint("omit the User: prefix if you included it"),
        );
    }

    let supplied_password = args.password_file.as_deref().map(read_password).transpose();
    let supplied_password =
        supplied_password.map_err(|error| Failure::usage("cannot read the password", error))?;
    let password = supplied_password
        .clone()
        .unwrap_or_else(|| draw_password(rand::random()));

    let unwritable =
        |folder: &Path, error| Failure::new(format!("cannot write to {}", folder.display()), error);
    if let Some(folder) = &args.folder {
        create_folder(folder).map_err(|error| unwritable(folder, error))?;
    }
    propose(
        &client(global)?,
        [change(with_password(name, &password))],
        LockoutCheck::Enforce,
    )
    .await?;

    if let Some(folder) = &args.folder {
        let result = write_login(folder, global.tls_dir(), name, &password);
        result.map_err(|error| {
            unwritable(folder, error).hint(format!(
                "the password was set but not saved; set a new one with `quorate user password \
                 {name}`"
            ))
        })?;
    }

    let printed_password =
        (args.folder.is_none() && supplied_password.is_none()).then_some(password);
    if global.output == OutputFormat::Json {
        return output::json(
            &json!({ "name": name, "password": printed_password, "folder": args.folder }),
        );
    }
    output::line(match (printed_password, &args.folder) {
        (Some(password), _) => format!("user {name} {result_text}\npassword: {password}"),
        (None, Some(folder)) => format!(
            "user {name} {result_text}; authenticate with --tls-dir {0}, {0}/client.properties or \
             {0}/librdkafka.conf",
            folder.display()
        ),
        (None, None) => format!("user {name} {result_text}"),
    })
}

fn mechanisms(user: &v1::User) -> Vec<&'static str> {
    let mechanisms = user
        .mechanisms
        .iter()
        .filter_map(|code| ScramMechanism::from_code(*code).ok());
    mechanisms.map(ScramMechanism::name).collect()
}

async fn list(global: &Global) -> Outcome {
    let users = describe(&client(global)?).await?.users;
    if global.output == OutputFormat::Json {
        let row = |user: &v1::User| json!({ "name": user.name, "is_super": user.is_super, "mechanisms": mechanisms(user) });
        return output::json(&users.iter().map(row).collect::<Vec<_>>());
    }

    let columns: [Column<v1::User>; 3] = [
        Column::name("USER", |user| user.name.clone()),
        Column::words("PERMISSIONS", |user| {
            if user.is_super {
                "super user"
            } else {
                "set by ACLs"
            }
            .to_owned()
        }),
        Column::words("MECHANISMS", |user| output::list(mechanisms(user))),
    ];
    output::line(output::table(&columns, &users))
}
