//! The most rules that a route can have, and a request for which all of them are tried.

use http::{Request, request};
use trimtab_proto::v1::Rule;
use trimtab_proto::v1::rule::Condition;

/// Eight rules for headers, four for cookies and four for paths.
pub(super) fn sixteen() -> Vec<Rule> {
    let conditions = (0..4).flat_map(|number| {
        [
            Condition::Header(format!("x-tester=tester-{number}").as_str().into()),
            Condition::Header(format!("x-feature-{number}").as_str().into()),
            Condition::Cookie(format!("release=beta-{number}*").as_str().into()),
            Condition::PathPrefix(format!("/shop.v{number}.Catalog/")),
        ]
    });
    let rules = conditions.map(|condition| Rule::new(condition, "v2"));
    rules.collect()
}

/// It has a header and a cookie that rules name, with other values.
pub(super) fn unmatched_request() -> Result<request::Parts, http::Error> {
    let request = Request::post("/shop.v9.Catalog/GetItem")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "bench")
        .header("x-tester", "tester-9")
        .header(
            "cookie",
            "session=4f1c2d9e7b3a5c60; release=stable; theme=dark",
        )
        .body(())?;
    Ok(request.into_parts().0)
}
