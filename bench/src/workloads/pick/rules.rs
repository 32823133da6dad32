//! The worst case for rule matching: the maximum number of rules and a request that matches none.

use http::{Request, request};
use trimtab_proto::v1::Rule;
use trimtab_proto::v1::rule::Condition;

/// Returns eight header rules, four cookie rules and four path rules.
pub(super) fn worst_case() -> Vec<Rule> {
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

/// Returns a request whose header and cookie match the rules by name but not by value.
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
