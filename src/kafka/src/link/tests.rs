//! Tests of the Kafka client against a broker that each test scripts. The broker uses `kafka-protocol`, so it shares no
//! code with the client.

mod encoding;
mod fake;
mod limits;
mod logins;
