//! Compiles the `.proto` files with `protox`, so that the build does not need `protoc`.

use std::{env, fs, path::Path};

use protox::prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=gogate");
    let descriptors = protox::compile(["gogate/v1/peer.proto", "gogate/v1/control.proto"], ["."])?;
    let is_control = |name: &str| name.ends_with("control.proto");
    // Expose only the admin API through gRPC reflection, and not the peer protocol.
    let mut control = descriptors.clone();
    control.file.retain(|file| is_control(file.name()));
    let out = env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?;
    fs::write(Path::new(&out).join("control.bin"), control.encode_to_vec())?;

    let mut builder = tonic_prost_build::configure().bytes(".");
    // Programs that were written for 0.3.0 may rely on the serde traits of these messages.
    for file in descriptors.file.iter().filter(|file| is_control(file.name())) {
        for message in &file.message_type {
            let path = format!(".gogate.v1.{}", message.name());
            builder = builder
                .type_attribute(&path, "#[derive(serde::Serialize, serde::Deserialize)]")
                .message_attribute(&path, "#[serde(default)]");
        }
    }
    // prost derives these traits only for messages without lists of messages, but a release had them for these.
    for message in [".gogate.v1.CompareRequest", ".gogate.v1.ConfigVersion", ".gogate.v1.NodeConfig"] {
        builder = builder.message_attribute(message, "#[derive(Eq, Hash)]");
    }
    builder.compile_fds(descriptors)?;
    let generated = Path::new(&out).join("gogate.v1.rs");
    let mut code = syn::parse_file(&fs::read_to_string(&generated)?)?;
    add_default_methods(&mut code.items);
    fs::write(generated, prettyplease::unparse(&code))?;
    compile_envoy_messages()
}

/// Gives every method of a server trait a default that responds with `UNIMPLEMENTED`, so that a new method does not break the
/// implementations in other programs. tonic's `generate_default_stubs` would also remove the released stream types.
fn add_default_methods(items: &mut [syn::Item]) {
    for item in items {
        match item {
            syn::Item::Mod(syn::ItemMod { content: Some((_, items)), .. }) => add_default_methods(items),
            syn::Item::Trait(server) => {
                for member in &mut server.items {
                    if let syn::TraitItem::Fn(method) = member {
                        let message = format!("this server does not implement `{}`", method.sig.ident);
                        method.default = Some(syn::parse_quote!({
                            drop(request);
                            Err(tonic::Status::unimplemented(#message))
                        }));
                    }
                }
            }
            _ => {}
        }
    }
}

fn compile_envoy_messages() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=envoy");
    let descriptors = protox::compile(["envoy/ext_authz.proto", "envoy/ext_proc.proto"], ["."])?;
    let builder = tonic_prost_build::configure().bytes(".").btree_map(".").include_file("envoy_messages.rs");
    Ok(builder.compile_fds(descriptors)?)
}
