package eval

import (
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"testing"
)

func listOf(element string, count int) string {
	return "[" + strings.Repeat(element+",", count-1) + element + "]"
}

func memoryStats() (stats runtime.MemStats) {
	runtime.GC()
	runtime.GC() // empties pools
	runtime.ReadMemStats(&stats)
	return stats
}

func TestMaliciousDefinitionsAreRejectedCheaply(t *testing.T) {
	long := strings.Repeat("x", 20_000)
	for document, want := range map[string]string{
		`{"flags":{"f":{ON,"targeting":{"` + long + `":` + listOf("0", 10_000) + `}}}}`: "unknown operator",
		`{"flags":{},"metadata":{"a":"` + long + `"}}`:                                  "larger than 4096 bytes",
	} {
		before := memoryStats().TotalAlloc
		_, err := ParseDocument([]byte(expand(document)))
		if bytes := memoryStats().TotalAlloc - before; err == nil || !strings.Contains(err.Error(), want) || bytes > 20<<20 {
			t.Errorf("%.40s: got %v after allocating %d bytes, want %q", document, err, bytes, want)
		}
	}
}

func TestSlowArithmeticCountsAsManySteps(t *testing.T) {
	const element = `{"var":""}`
	for _, rule := range []string{`{"==":[1,` + element + `]}`, `{"<":[9,` + element + `]}`, `{"*":[0,` + element + `]}`} {
		set := setWithCondition(t, `{"some":[{"var":"x"},`+rule+`]}`)
		for text, want := range map[string]string{
			"5e-324": "ERROR GENERAL", "5E-3_24x": "ERROR GENERAL", "0." + strings.Repeat("0", 320) + "5": "ERROR GENERAL",
			"2.5e-3": "off TARGETING_MATCH", "550e8400-e29b-41d4-a716-446655440000": "off TARGETING_MATCH",
		} {
			expectResult(t, set, "f", `{"x":`+listOf(`"`+text+`"`, 1000)+`}`, want)
		}
	}

	expectResult(t, setWithCondition(t, `{"map":[{"var":"x"},{"%":[1e308,3e-300]}]}`), "f", `{"x":`+listOf("0", 1000)+`}`, "ERROR GENERAL")
}

func TestTinyNumbersAreRoundedCorrectly(t *testing.T) {
	for text := range strings.FieldsSeq("5e-324 2.4703282292062328e-324 -2.2250738585072011E-308 1.5e-250") {
		want, _ := strconv.ParseFloat(text, 64)
		if got := contextOf(t, `{"x":`+text+`}`)["x"]; got != want {
			t.Errorf("%s: got %v, want %v", text, got, want)
		}
	}
}

func TestFlagdLimitsTranslatedSize(t *testing.T) {
	key := strings.Repeat("k", maxKeyBytes)
	const uses = `{"$segments":{"s":{"keys":[],"attribute":%q}},"flags":{"f":{ON,"targeting":{"or":%s}}}}`
	for _, document := range []string{
		fmt.Sprintf(uses, "a", listOf(`{"$ref":"s"}`, 20_000)),
		fmt.Sprintf(uses, strings.Repeat("a", 10_000), listOf(`{"$ref":"s"}`, 100)),
		`{"flags":{"f":{ON,` + prerequisitesOn(key) + `},"` + key + `":{ON,"targeting":{"or":` + listOf(`{"var":"$flagd.flagKey"}`, 5000) + `}}}}`,
	} {
		if text, leftOut := load(t, document).Flagd(); len(text) > maxInlinedPerFlag || strings.Join(leftOut, " ") != "f" {
			t.Errorf("%.60s: got %d bytes without %q, want f to be left out", document, len(text), leftOut)
		}
	}
}

func TestMemoryEstimateMatchesHeapUsage(t *testing.T) {
	for _, fields := range []string{
		`"state":"ENABLED","variants":{"a":{"a":` + listOf(`{"":{"":0}}`, 10_000) + `}}`,
		`ON,"targeting":{"or":` + listOf("0", 50_000) + `}`,
		`ON,"targeting":{"or":` + listOf(`{"!":{"a":0,"b":0}}`, 10_000) + `}`,
	} {
		before := memoryStats().HeapAlloc
		set := load(t, `{"flags":{"f":{`+fields+`}}}`)
		if used := int64(memoryStats().HeapAlloc - before); set.Memory() < used/2 || set.Memory() > 3*used {
			t.Errorf("%.60s: estimated %d bytes, but it uses %d", fields, set.Memory(), used)
		}

		if got := set.With(2, nil, []Name{{Flag, "f"}}).Memory(); got != 0 {
			t.Errorf("Memory() of an empty set = %d, want 0", got)
		}
	}
}
