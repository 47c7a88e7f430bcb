package flags

import "testing"

// Users define YAML anchors under unknown fields such as x-base; see thomaspoignant/go-feature-flag#5026.
func TestImportWarnsAboutFieldsThatApplyRejects(t *testing.T) {
	p := newProject(t)
	p.writeFile("f.yaml", `x-base: &base
  state: ENABLED
  variants: {on: true, off: false}
flags:
  f:
    <<: *base
    targeting: {if: [{sem_ver: [{var: v}, "=", 1.2.3.4]}, gone, on]}
---
`)

	p.expect("apply f.yaml", 2, "f.yaml:1: ")
	p.expect("import f.yaml --dry-run", 0, `f.yaml:1: warning: unknown field "x-base"`)
	p.expect("import f.yaml", 0, "f.yaml:7: warning: sem_ver")
	p.expect("explain f", 0, "on true TARGETING_MATCH")
}

func TestImportSkipsInvalidFlagsOnRequest(t *testing.T) {
	p := newProject(t)
	p.writeFile("f.yaml", `kind: FeatureFlag
spec:
  flagSpec:
    flags:
      a: {state: ENABLED, variants: {on: true}, targeting: {nor: []}}
      b: {state: ENABLED, variants: {on: true}, targeting: {$ref: missing}}
      c: {state: ENABLED, variants: {on: true}, targeting: {$ref: stored}}
`)

	p.expect(`segment put stored {"keys":[]}`, 0, "stored")
	p.expect("import f.yaml", 2, "f.yaml:5: ")
	p.expect("import f.yaml --skip-invalid --prune", 2, "would delete")
	p.expect("import f.yaml --skip-invalid --dry-run", 0, `f.yaml:6: warning: flag "b" is skipped`)
	p.expect("import f.yaml --skip-invalid", 0, "create flag c 1 changed")
}

// One file can define the same flag key under several flagSetIds; see open-feature/flagd#1596.
func TestImportSelectsFlagSetByID(t *testing.T) {
	p := newProject(t)
	p.writeFile("f.yaml", `metadata: {flagSetId: web}
flags:
  - {key: f, state: ENABLED, variants: {a: 1}, defaultVariant: a}
  - {key: f, state: ENABLED, variants: {b: 2}, defaultVariant: b, metadata: {flagSetId: app}}
`)

	p.expect("import f.yaml", 2, "--flag-set")
	p.expect("import f.yaml --flag-set typo --prune", 2, "found no flag")

	for set, want := range map[string]string{"web": "a 1 STATIC", "app": "b 2 STATIC"} {
		p.expect("import f.yaml --flag-set "+set, 0, "select flagSetId="+set)
		p.expect("explain f", 0, want)
	}
}

func TestSplitAlgorithmCanBeSetOnEmptyProject(t *testing.T) {
	p := newProject(t)
	p.expect("split flagd-0.15", 0, "will use flagd-0.15")
	p.expect("create f", 0, "f enabled")
	p.expect("sets", 0, "flagd-0.15")
}

func TestImportExtractsFlagsFromKubernetesResources(t *testing.T) {
	p := newProject(t)
	p.writeFile("f.yaml", `kind: Namespace
---
kind: FeatureFlag
spec: {flagSpec: {flags: {a: {state: ENABLED, variants: {x: 1}}, b: {state: ENABLED, variants: {x: 1}}}}}
---
---
kind: List
items:
  - kind: FeatureFlag
    spec: {flagSpec: {flags: {b: {state: ENABLED, variants: {x: 2}, defaultVariant: x, color: red}}}}
`)

	p.expect("import f.yaml --dry-run", 0, `f.yaml:10: warning: unknown field "color"`)
	p.expect("import f.yaml --dry-run", 0, `flag "b" has several definitions`)
	p.expect("import f.yaml", 0, "2 changed")
	p.expect("explain b", 0, "x 2 STATIC")
	p.writeFile("none.yaml", "kind: Namespace\n")
	p.expect("import none.yaml --prune", 2, "found neither")
}

func TestExportQuotesValuesAmbiguousInYAML11(t *testing.T) {
	p := newProject(t)
	p.expect(`put f {"state":"ENABLED","variants":{"on":"No","off":"1:30"},"defaultVariant":"off","metadata":{"y":1e30}}`, 0, "f")
	for _, want := range []string{`defaultVariant: "off"`, `"on": "No"`, `"off": "1:30"`, `"y": 1.0e+30`} {
		p.expect("export -o yaml", 0, want)
	}
}

func TestHistoryRemainsAfterDeleteSet(t *testing.T) {
	p := newProject(t)
	p.expect("create f", 0, "f")
	p.expect("delete-set", 2, "--env")
	p.expect("delete-set --env default", 0, "1 changed")
	p.expect("history", 0, "f delete")
}
