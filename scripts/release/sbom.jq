# Converts the linked packages of `cargo metadata` to CycloneDX 1.5. sbom.sh sets the variables.

def rows($separator): split("\n")[] | select(. != "") | split($separator);

def library($purl_type; $name; $library_version; $license):
  "pkg:\($purl_type)/\($name | @uri)@\($library_version | @uri)" as $purl
  | {type: "library", "bom-ref": $purl, purl: $purl, name: $name, version: $library_version, licenses: [{expression: $license}]};

[
  # The workspace's crates are not on crates.io, where their names may belong to other projects.
  (.[] | library(if .source then "cargo" else "generic/trireme" end; .name; .version; .license)),
  ($native | rows("\t") | library("generic"; .[0]; .[1]; .[2])),
  library("generic"; "rust-std"; $rust_version; "MIT OR Apache-2.0")
] as $libraries
| {
  bomFormat: "CycloneDX",
  specVersion: "1.5",
  version: 1,
  metadata: {
    timestamp: (env.SOURCE_DATE_EPOCH | tonumber | todate),
    supplier: {name: env.MAINTAINER},
    component: {
      type: "application",
      "bom-ref": "trireme",
      name: "trireme",
      version: $version,
      purl: "pkg:generic/trireme@\($version)?arch=\($architecture)",
      licenses: [{expression: "Apache-2.0"}],
      components: [$checksums | rows("  ") | {type: "file", name: .[1], hashes: [{alg: "SHA-256", content: .[0]}]}]
    }
  },
  components: $libraries,
  dependencies: [{ref: "trireme", dependsOn: [$libraries[]."bom-ref"]}]
}
