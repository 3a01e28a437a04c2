//! How callers prove who they are: passwords, tokens and cookies.

pub(crate) mod cookie;
pub(crate) mod guesses;
pub(crate) mod scram;
pub(crate) mod scram_client;
pub(crate) mod scram_exchange;
#[cfg(test)]
mod tests;
pub(crate) mod token;
mod token_keys;
