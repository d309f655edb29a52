// Bundles worker.mjs with esbuild, and runs the bundle in Vercel's Edge Runtime.
const { equal } = require("node:assert");
const { EdgeVM } = require("@edge-runtime/vm");
const { buildSync } = require("esbuild");

const { outputFiles } = buildSync({ entryPoints: ["worker.mjs"], bundle: true, platform: "browser", write: false });
const { context } = new EdgeVM({ initialCode: outputFiles[0].text });
context.handle(process.env.FOREBAY_URL, process.env.FOREBAY_KEY).then((result) => {
  equal(result, "accepted accepted reply.received");
  process.exit();
});
