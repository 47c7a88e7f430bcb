package conformance

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// checkDeclaration runs the static checks of a type's declaration, which need no requests.
func checkDeclaration(r *run) {
	for _, op := range r.ops {
		if op.Number != 0 && op.Role != serve.Admin && op.Audit == serve.ConfigChange {
			r.t.Errorf("%s would make the frames of applications wait for the catalog: use the audit class DataChange", op.Name)
		}
		hasNamedTarget := op.Scope == serve.Named && op.Method != "" && !op.Stream && !op.PlainNames
		if hasNamedTarget && len(targets(methodOf(op).Input())) == 0 && op.Audit != serve.Traffic {
			r.t.Errorf("the audit records of %s would not say what it was for: mark a field of its request with (holdfast.v1.audit) = TARGET or PSEUDONYM_TARGET", op.Name)
		}
	}

	if len(r.typ.Services) == 0 {
		r.t.Fatal("the declaration lacks Services, the full names of its gRPC services")
	}
	if state := r.typ.State; state.Sweep != nil && state.Rewind == nil {
		r.t.Error("rows of the type expire, but their times would stay ahead if shard time is set back: set fsm.Type.Rewind")
	}

	r.checkMetrics()
}

// targets returns the fields that are annotated as the target or scope of a request in audit records.
func targets(d protoreflect.MessageDescriptor) (list []protoreflect.FieldDescriptor) {
	for i := range d.Fields().Len() {
		switch f := d.Fields().Get(i); proto.GetExtension(f.Options(), options.E_Audit) {
		case options.AuditMark_TARGET, options.AuditMark_PSEUDONYM_TARGET, options.AuditMark_SCOPE:
			list = append(list, f)
		}
	}
	return list
}

var metricName = regexp.MustCompile(`fqName: "(\w+)"`)

// checkMetrics checks that the name of each of the type's Prometheus metrics has a prefix that belongs to this data type.
func (r *run) checkMetrics() {
	opened := slices.DeleteFunc(slices.Clone(all.Types), func(t serve.Type) bool { return t.Open == nil })
	service := r.Conn.Services()[slices.IndexFunc(opened, func(t serve.Type) bool { return t.Area == r.typ.Area })]
	descriptions := make(chan *prometheus.Desc)
	go func() {
		defer close(descriptions)
		for _, collector := range service.Metrics() {
			collector.Describe(descriptions)
		}
	}()

	for d := range descriptions {
		name := metricName.FindStringSubmatch(d.String())[1]
		if _, area := all.Types.MetricFamily(name); area != r.typ.Area {
			r.t.Errorf("the metric %s belongs to %s: begin its name with holdfast_%s_, or add its prefix to Type.Metrics", name, area, r.typ.Area)
		}
	}
}

var release = flag.Int("release", 0, "record that the operations up to this feature level are released")

const releasedFile = "testdata/released.txt"

// A node running the previous release halts when it reads an unknown operation.
func TestOperationsAddedSinceLastReleaseRequireNewLevel(t *testing.T) {
	levels := make(map[string]int)
	var lines []string
	inShards, inCatalog := serve.StateMachines(all.Types)
	for _, typ := range slices.Concat(inShards, inCatalog) {
		for _, op := range typ.Ops {
			line := fmt.Sprintf("%s %d %d %s\n", typ.Name, typ.ID, op.Number, op.Name)
			levels[line] = max(typ.Level, op.Level)
			lines = append(lines, line)
		}
	}

	if *release != 0 {
		old := slices.DeleteFunc(slices.Clone(lines), func(line string) bool { return levels[line] > *release })
		if err := os.WriteFile(releasedFile, []byte(fmt.Sprintln("level", *release)+strings.Join(old, "")), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	text, err := os.ReadFile(releasedFile)
	if err != nil {
		t.Fatal(err)
	}

	var level int
	if _, err := fmt.Sscanf(string(text), "level %d", &level); err != nil {
		t.Fatal(err)
	}

	released := slices.Collect(strings.Lines(string(text)))[1:]
	for _, line := range lines {
		if !slices.Contains(released, line) && (levels[line] <= level || levels[line] > fsm.Level) {
			t.Errorf("the last release does not know the operation %q: set Level of its fsm.Type, or Since of the operation, to %d, and fsm.Level too",
				strings.TrimSpace(line), level+1)
		}
	}

	for _, line := range released {
		if !slices.Contains(lines, line) {
			t.Errorf("the released operation %q is gone, or has another number or name: old logs need it", strings.TrimSpace(line))
		}
	}
}
