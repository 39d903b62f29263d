//! Generates the OpenAPI 3.1 document from the table of admin operations, and from the types of the
//! console's routes.

use hamster_node::admin::api;
use hamster_node::admin::api::{Level, Row, TABLE};
use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};

use crate::web::error::ErrorBody;
use crate::web::files::archive::ArchiveRequest;
use crate::web::files::downloads::{ARCHIVE, DOWNLOAD, PREVIEW, PreviewRequest};
use crate::web::files::objects::{FORWARD, Link, ObjectName, SHARE, ShareRequest};
use crate::web::session::rights::{PlaceRights, RIGHTS, RightsRequest};
use crate::web::session::sso::{SsoChoice, SsoFinish, SsoOffer, SsoResult, SsoStart};
use crate::web::session::{SESSION, SIGN_IN, SIGN_OUT, SessionReport, SignIn, sso};

const DESCRIPTION: &str = "\
    Administers a Hamster cluster through any of its nodes. Each operation states the level that \
     it needs in `x-level`, and in `x-higher-levels` the levels that some of its requests need. \
     The root credentials, and an admin key without a policy, have the levels observe and operate. \
     A read-only admin key has only observe. No caller of this API has the level local. Sign \
     requests by AWS Signature Version 4 for the service `hamster` and any region, as `curl \
     --aws-sigv4 aws:amz:any:hamster --user ID:SECRET` does. A field that a request omits is \
     zero, empty or absent.";
const LOCAL_NOTE: &str =
    "This API refuses the level local with 403: run the `hamster` command on a node's machine.";

fn content(schema: Schema) -> Value {
    json!({ "application/json": { "schema": schema } })
}

/// Adds the levels that an operation needs to its route, both as text and as extension fields.
fn add_levels(route: &mut Value, row: &Row) {
    let mut description = format!("Needs the level {}.", row.level);
    let mut higher_levels = Vec::new();
    for higher in row.higher_levels {
        description.push_str(&format!(" Needs {higher}."));
        higher_levels.push(json!({ "level": higher.level, "if": higher.condition }));
    }

    let highest = row
        .higher_levels
        .last()
        .map_or(row.level, |higher| higher.level);
    if highest == Level::Local {
        description.push_str(&format!(" {LOCAL_NOTE}"));
    }

    route["description"] = json!(description);
    route["x-level"] = json!(row.level);
    route["x-higher-levels"] = json!(higher_levels);
    if row.level == Level::Local {
        // No request succeeds, so the only response is the error.
        route["responses"] = json!({ "default": route["responses"]["default"] });
    }
}

/// Describes one method of one path, with the schemas of its bodies.
fn route(
    types: &mut SchemaGenerator,
    summary: &str,
    request: Option<Schema>,
    response: Option<Schema>,
) -> Value {
    let error = json!({
        "description": "The request was refused or has failed.",
        "content": content(types.subschema_for::<ErrorBody>()),
    });
    let mut route = json!({
        "summary": summary,
        "responses": { "2XX": { "description": "Success." }, "default": error },
    });

    if let Some(request) = request {
        route["requestBody"] = json!({ "content": content(request) });
    }
    if let Some(response) = response {
        route["responses"]["2XX"]["content"] = content(response);
    }
    route
}

fn add_admin_routes(paths: &mut Value, types: &mut SchemaGenerator) {
    for row in TABLE {
        let request = (row.request_schema)(types);
        let response = (row.response_schema)(types);
        let mut route = route(types, row.summary, Some(request), Some(response));
        route["operationId"] = json!(row.name);
        route["tags"] = json!(["admin"]);
        route["security"] = json!([{ "signature": [] }, { "session": [] }]);
        add_levels(&mut route, row);
        paths[api::path(row.name)] = json!({ "post": route });
    }
}

fn add_console_routes(paths: &mut Value, types: &mut SchemaGenerator) {
    let session = Some(types.subschema_for::<SessionReport>());
    let link = Some(types.subschema_for::<Link>());
    let sign_in = Some(types.subschema_for::<SignIn>());
    let share = Some(types.subschema_for::<ShareRequest>());
    let object = Some(types.subschema_for::<ObjectName>());
    let mut routes = vec![
        (
            SIGN_IN,
            "post",
            "Begins a session.",
            sign_in,
            session.clone(),
        ),
        (SIGN_OUT, "post", "Ends the session.", None, None),
        (SESSION, "get", "Describes the session.", None, session),
        (SHARE, "post", "Presigns a download.", share, link.clone()),
        (
            DOWNLOAD,
            "post",
            "Returns a link for one download within 30 s.",
            object,
            link.clone(),
        ),
        (
            DOWNLOAD,
            "get",
            "Sends the object or the zip file of a ticket.",
            None,
            None,
        ),
    ];

    let preview = Some(types.subschema_for::<PreviewRequest>());
    routes.push((
        PREVIEW,
        "post",
        "Returns a link that shows an object.",
        preview,
        link.clone(),
    ));

    let archive = Some(types.subschema_for::<ArchiveRequest>());
    routes.push((
        ARCHIVE,
        "post",
        "Returns a link for one zip file within 30 s.",
        archive,
        link,
    ));

    let question = Some(types.subschema_for::<RightsRequest>());
    let answers = Some(types.subschema_for::<Vec<PlaceRights>>());
    routes.push((
        RIGHTS,
        "post",
        "Predicts what the session may do.",
        question,
        answers,
    ));

    let forwards = "Forwards an S3 request for the parameters `bucket` and `key`, with all other \
                    parameters.";
    for method in ["get", "head", "put", "post", "delete"] {
        routes.push((FORWARD, method, forwards, None, None));
    }

    for (path, method, summary, request, response) in routes {
        let mut route = route(types, summary, request, response);
        route["tags"] = json!(["console"]);
        route["security"] = match (path, method) {
            (SIGN_IN, _) => json!([]),
            (DOWNLOAD, "get") => json!([{ "ticket": [] }]),
            _ => json!([{ "session": [] }]),
        };
        paths[path][method] = route;
    }
}

fn add_sso_routes(paths: &mut Value, types: &mut SchemaGenerator) {
    let offer = types.subschema_for::<SsoOffer>();
    let start = types.subschema_for::<SsoStart>();
    let finish = Some(types.subschema_for::<SsoFinish>());
    let choice = Some(types.subschema_for::<SsoChoice>());
    let result = types.subschema_for::<SsoResult>();

    for (path, method, summary, request, response) in [
        (
            sso::SSO,
            "get",
            "Names the provider of single sign-on.",
            None,
            offer,
        ),
        (
            sso::START,
            "post",
            "Begins a sign-in through the provider.",
            None,
            start,
        ),
        (
            sso::FINISH,
            "post",
            "Verifies the provider's response.",
            finish,
            result.clone(),
        ),
        (
            sso::CHOOSE,
            "post",
            "Chooses one of several roles.",
            choice,
            result,
        ),
    ] {
        let mut route = route(types, summary, request, Some(response));
        route["tags"] = json!(["console"]);
        route["security"] = json!([]);
        paths[path][method] = route;
    }
}

/// Returns the document.
pub(crate) fn document() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut types = settings.into_generator();

    let mut paths = json!({});
    add_admin_routes(&mut paths, &mut types);
    add_console_routes(&mut paths, &mut types);
    add_sso_routes(&mut paths, &mut types);

    let schemes = json!({
        "signature": {
            "type": "apiKey",
            "in": "header",
            "name": "Authorization",
            "description": "AWS Signature Version 4.",
        },
        "session": { "type": "http", "scheme": "bearer" },
        "ticket": { "type": "apiKey", "in": "query", "name": "ticket" },
    });

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Hamster admin API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": DESCRIPTION,
        },
        "paths": paths,
        "components": { "schemas": types.take_definitions(true), "securitySchemes": schemes },
    })
}
