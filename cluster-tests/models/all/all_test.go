package all

import (
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// Optional interfaces are detected by type assertion, so a method with the right name but the wrong signature would silently
// never be called.
func TestOptionalInterfacesAreImplementedCompletely(t *testing.T) {
	optional := []reflect.Type{
		reflect.TypeFor[models.Sweeper](), reflect.TypeFor[models.Observer](), reflect.TypeFor[models.ResponseChecker](),
		reflect.TypeFor[models.LocalJudge](), reflect.TypeFor[models.InvariantChecker](), reflect.TypeFor[models.Preparer](),
		reflect.TypeFor[models.FailureAllower](), reflect.TypeFor[models.Overloader](), reflect.TypeFor[models.Finisher](),
		reflect.TypeFor[models.Judge](), reflect.TypeFor[models.UnverifiableCounter](), reflect.TypeFor[models.Sequencer](),
		reflect.TypeFor[models.Stepper](),
		reflect.TypeFor[models.Marker](),
	}

	check := func(typeName string, v any) {
		implementation := reflect.TypeOf(v)
		for _, iface := range optional {
			for n := range iface.NumMethod() {
				name := iface.Method(n).Name
				if _, has := implementation.MethodByName(name); has && !implementation.Implements(iface) {
					t.Errorf("%s: %v has a method %s but does not implement %v", typeName, implementation, name, iface)
				}
			}
		}
	}

	for _, dataType := range append(Types(), WithRedis()...) {
		if dataType.Model != nil {
			check(dataType.Name, dataType.Model())
		}

		for _, load := range []func() models.Load{dataType.Sim, dataType.Chaos} {
			if load != nil {
				check(dataType.Name, load())
			}
		}
	}
}
