//! Prints the OpenAPI document, from which the types of the web UI are generated.

fn main() {
    println!("{:#}", dagmar_proto::json::openapi());
}
