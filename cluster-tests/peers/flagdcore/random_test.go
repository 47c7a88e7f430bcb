package flagdcore

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
)

// grammar generates JSON. "@" followed by a capital letter is a symbol, which expands to one of its leaves or recursive rules.
// Attributes usually have the type that their name suggests, but may have any. The grammar avoids the known differences from flagd,
// which docs/types/flag-rules.md lists.
var grammar = map[byte]struct{ leaves, rules []string }{
	'T': {[]string{`{"if":[@B,@V,@V]}`}, []string{ // targeting
		`{"if":[@B,@V,@V]}`, `{"if":[@B,"a",@B,"b"]}`, `{"?:":[@A,"a","b"]}`, `{"or":[@B]}`, `{"and":[@B,@V]}`,
		`{"fractional":[@H]}`, `{"fractional":[{"or":[@A]},@H]}`, `{"fractional":[@S,@H]}`, `{"fractional":[@N,@H]}`,
		`{"fractional":[{"set":[{},"list",@L]},@H]}`, `{"fractional":[{"var":"o"},@H]}`,
		`{"fractional":[{"cat":[{"var":"$flagd.flagKey"},@S]},@H]}`, `{"var":["s","c"]}`,
	}},
	'V': {[]string{`"a"`, `"b"`, `"c"`, `null`, `true`, `1`}, []string{`@T`}}, // variant
	'H': {[]string{`["a"],["b"],["c"],[true],[false],[1]`, `["a",25],["b",75]`, `["a",0],[null,1],["c",2]`}, []string{ // weighted variants for "fractional"
		`["a",2000000000],["b",-4],["c",147483647]`, `[@V,3],["b",{"+":[@N]}]`, `["a",{"var":"n"}],["b",null]`,
	}},
	'B': {[]string{`true`, `false`, `{"var":"b"}`, `{"$ref":"staff"}`}, []string{ // boolean
		`{"@C":[@A,@A]}`, `{"@C":[@N,@N]}`, `{"@C":[@S,@S]}`, `{"@C":[@N,@A,@N]}`, `{"!":@A}`, `{"!":[@A]}`, `{"!!":[@A]}`,
		`{"and":[@B,@B]}`, `{"or":[@B,@B,@B]}`, `{"in":[@S,@S]}`, `{"in":[@P,@L]}`, `{"in":[@N,[[0,5],["7",50]]]}`,
		`{"in":[@A,["a","b","ab","1","2","e","f","g",""]]}`, `{"starts_with":[@S,@S]}`, `{"ends_with":[@A,@S]}`,
		`{"sem_ver":[{"var":"v"},"@R",@W]}`, `{"sem_ver":[@W,"@R",{"or":[@A]}]}`, `{"sem_ver":[@W,"@R",@W]}`,
		`{"all":[@L,@E]}`, `{"some":[@L,@E]}`, `{"none":[@L,@E]}`,
		`{"contains_all":[@L,[@P]]}`, `{"contains_any":[@L,[@P,@P]]}`, `{"contains_none":[[@P,@P],@L]}`,
		`{">":[{"var":"$flagd.timestamp"},946684800]}`,
	}},
	'N': {[]string{`@I`, `{"var":"n"}`, `{"var":["o.n",3]}`}, []string{ // number
		`{"+":[@N,@N]}`, `{"+":@S}`, `{"-":[@N,@N]}`, `{"-":[@N]}`, `{"*":[@N,3,0.5]}`, `{"/":[@N,@Z]}`, `{"%":[@N,@Z]}`,
		`{"abs":@N}`, `{"min":[@N,@N]}`, `{"max":[@N,@S,@N]}`, `{"max":@L}`,
		`{"reduce":[@L,{"+":[{"var":"current"},{"var":"accumulator"}]},@N]}`,
	}},
	'S': {[]string{`@X`, `{"var":"s"}`, `{"var":"targetingKey"}`, `{"var":"l.0"}`}, []string{ // string
		`{"cat":[@S,"_",@N]}`, `{"cat":[@S]}`, `{"cat":[" ",@S]}`, `{"substr":[@S,@Z]}`, `{"substr":[@S,@Z,@Z]}`, `{"if":[@B,@S,@S]}`,
	}},
	'L': {[]string{`@M`, `{"var":"l"}`}, []string{ // list
		`{"merge":[[@S,@N]]}`, `{"merge":[@L,@A]}`, `{"filter":[@L,@E]}`, `{"map":[@L,@E]}`,
		`{"missing":["s","o.n","x"]}`, `{"missing":"b"}`, `{"missing_some":[@Z,["n","x","l.1"]]}`,
	}},
	'A': {[]string{`@P`, `{"var":"x"}`}, []string{`@B`, `@N`, `@S`, `@L`}}, // anything
	'E': {leaves: []string{ // expression that all, some, none, filter or map applies to each element
		`{"@C":[{"var":""},@P]}`, `{"@C":[{"var":""},{"var":"n"}]}`, `{"@C":[{"var":".n"},{"var":["n",2]}]}`, `{"var":""}`,
		`{"some":[@M,{"@C":[{"var":""},{"var":"n"}]}]}`, `{"!":[{"$ref":"staff"}]}`,
	}},
	'C': {leaves: strings.Fields(`== != === !== < <= > >=`)},
	'R': {leaves: strings.Fields(`= != < <= > >= ^ ~`)},
	'Z': {leaves: strings.Fields(`0 1 2 3 -1 -2 7 2.5`)},
	'I': {leaves: strings.Fields(`0 1 2 -1 23 24 -25 42.0 256 65536 4294967296 0.1 1.5 @F @F`)},
	'X': {leaves: []string{`""`, `" "`, `"a"`, `"b"`, `"ab"`, `"1"`, `"2"`, `" 2"`, `"1e1"`, `"true"`, `"jörg 用户"`, `"a@@example.com"`, `@U`}},
	'W': {leaves: strings.Fields(`"1.2.3" "v1.2.3+b.07" "V1.10" "2" 1.2 "1.2.3-rc" "1.2.3-rc.2" "1.2.3-rc.11" "1.2.3-9" "1.2.3-a-b.x"`)},
	'Y': {leaves: strings.Fields(`@W @W @W @W "01.2.3" "1.2-rc" "1.2.3.4" "1.2.3-01" "1.2.3-" "1.2.3+" "1.2.3-a..b" "1.2.3+a_b" "Vv1"`)},
	'P': {leaves: strings.Fields(`@I @X @I @X true false null`)},
	'M': {leaves: strings.Fields(`[] [@Z,@Z,@I] [@X,@X] [@P,@P,@P] [@O,@O]`)},
	'O': {leaves: strings.Fields(`{} {"n":@I,"id":@X} {"n":@Z,"aa":[@P],"z":@P}`)},
	'J': {leaves: strings.Fields(`@P @P @M @O`)},
}

// staffRule is the shared rule that the grammar refers to.
const staffRule = `{"ends_with":[{"var":"s"},"b"]}`

const variants = `{"a":"A","b":"B","c":"C","true":"T","false":"F","1":"one"}`

type generator struct{ *rand.Rand }

func (g generator) pick(from ...string) string { return from[g.IntN(len(from))] }

// expand replaces the symbols in a template, nesting recursive rules at most depth levels deep.
func (g generator) expand(template string, depth int) string {
	before, rest, found := strings.Cut(template, "@")
	if !found {
		return template
	}

	var text string
	switch symbol := grammar[rest[0]]; {
	case rest[0] == '@':
		text = "@"
	case rest[0] == 'F': // a fraction that needs half, single or double floating-point precision
		text = fmt.Sprint(math.Ldexp(float64(g.IntN(1<<g.IntN(28))-3), -g.IntN(30)))
	case rest[0] == 'U':
		text = fmt.Sprintf(`"user-%d%s"`, g.IntN(1e6), strings.Repeat("x", g.IntN(1<<g.IntN(10))))
	case depth > 0 && symbol.rules != nil && g.IntN(5) > 0:
		text = g.expand(g.pick(symbol.rules...), depth-1)
	default:
		text = g.expand(g.pick(symbol.leaves...), depth-1)
	}

	return before + text + g.expand(rest[1:], depth)
}

// context returns a random evaluation context in JSON. Occasionally an attribute is missing or has an unexpected type.
func (g generator) context() string {
	var members []string
	for _, member := range strings.Fields(`"targetingKey":@U "s":@X "n":@I "b":true "v":@Y "l":@M "o":@O "x":@J "$flagd":@J`) {
		switch g.IntN(16) {
		case 0:
		case 1:
			if !strings.HasPrefix(member, `"targetingKey"`) { // a non-string targetingKey is a known difference; see docs/types/flag-rules.md
				members = append(members, member[:strings.Index(member, ":")]+":@J")
			}
		default:
			members = append(members, member)
		}
	}
	return g.expand("{"+strings.Join(members, ",")+"}", 0)
}

// flag returns a definition with the given additional fields.
func (g generator) flag(fields ...string) string {
	state := "ENABLED"
	if g.IntN(50) == 0 {
		state = "DISABLED"
	}
	fields = append(fields, `"state":"`+state+`"`, `"variants":`+variants, `"defaultVariant":`+g.pick(`"a"`, `"b"`, `"c"`, `null`))
	return "{" + strings.Join(fields, ",") + "}"
}
