# Runs the bundle of tests.mjs with `workerd test`.
using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  services = [
    (name = "shop", worker = .shop),
    (name = "internet", network = (allow = ["local"])),
  ],
);

const shop :Workerd.Worker = (
  modules = [(name = "bundle.mjs", esModule = embed "bundle.mjs")],
  compatibilityDate = "2026-12-01",
  bindings = [
    (name = "SELF", service = "shop"),
    (name = "FOREBAY_URL", fromEnvironment = "FOREBAY_URL"),
    (name = "FOREBAY_KEY", fromEnvironment = "FOREBAY_KEY"),
  ],
);
