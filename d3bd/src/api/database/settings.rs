//! `/v1/db/{db}/settings`: per-database settings.

use d3b::api::{DatabaseSettings, SettingsRequest};
use d3b::{DatabaseName, DatabaseOperation, NamedTimeZone, SettingsChange, TimeZone};
use jiff::Timestamp;
use jiff::tz::TimeZoneDatabase;
use warp::reply::Response;

use crate::api::context::{RequestContext, ResponseExt as _, json, json_line};
use crate::api::router::{DatabaseRouter, READ, WRITE, path};
use crate::{Result, bad_request};

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("settings"), READ, get, "Get a database's settings").read_options().returns::<DatabaseSettings>();
    api.put(path!("settings"), WRITE, put, "Change a database's settings")
        .takes::<SettingsRequest>()
        .returns::<DatabaseSettings>();
}

async fn get(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let settings = ctx.services().databases.settings(db.clone(), ctx.read_options()).await?;
    Ok(ctx.read_response(&db, settings).await)
}

async fn put(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let request: SettingsRequest = ctx.read_json().await?;
    let options = ctx.write_options(&db, &[b"settings", db.as_str().as_bytes(), &json_line(&request)])?;
    let time_zone = request.time_zone.map(|name| name.as_deref().map(find_time_zone).transpose()).transpose()?;
    let change = SettingsChange { begin_concurrent: request.begin_concurrent, time_zone };
    let reply = ctx.services().writes.write(DatabaseOperation::ChangeSettings(change).on(db.clone()), options).await?;
    let settings = DatabaseSettings::from_result(&reply.result);
    Ok(json(&settings).with_position(ctx.history(&db).await, reply.slot))
}

/// Looks a name up in the IANA time zone database that is built into this program.
fn find_time_zone(name: &str) -> Result<NamedTimeZone> {
    let zone = TimeZoneDatabase::bundled().get(name).ok();
    let Some((name, zone)) = zone.as_ref().and_then(|zone| Some((zone.iana_name()?, zone))) else {
        let error = bad_request(format_args!("unknown time zone {:?}", d3b::truncate_bytes(name, 64)));
        return Err(error.with_hint("use an IANA name, such as Europe/Berlin or UTC"));
    };
    let offset_at = |time| Timestamp::from_second(time).map_or(0, |time| zone.to_offset(time).seconds());
    Ok(NamedTimeZone { name: name.to_owned(), rules: TimeZone::sample(offset_at).map_err(bad_request)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_finds_every_transition_of_every_zone() {
        let database = TimeZoneDatabase::bundled();
        assert!(database.available().count() > 500);
        for name in database.available() {
            let zone = database.get(name.as_str()).unwrap();
            let rules = find_time_zone(name.as_str()).unwrap().rules;
            assert!(rules.as_bytes().len() < 1_024, "{name}: {}", rules.as_bytes().len());
            let starts = zone.following(Timestamp::UNIX_EPOCH).map(|it| it.timestamp().as_second());
            for time in starts.take_while(|start| *start < 1 << 31).flat_map(|start| [start - 1, start]).chain([0]) {
                let expected = zone.to_offset(Timestamp::from_second(time).unwrap()).seconds();
                assert_eq!(rules.offset_at(time), expected, "{name} at {time}");
            }
        }
    }
}
