package all

import (
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// A method with the name of an optional interface's method, but another signature, would never be called.
func TestOptionalInterfacesAreImplementedCompletely(t *testing.T) {
	optional := []reflect.Type{
		reflect.TypeFor[models.Sweeper](), reflect.TypeFor[models.Observer](), reflect.TypeFor[models.ResponseChecker](),
		reflect.TypeFor[models.LocalJudge](), reflect.TypeFor[models.InvariantChecker](), reflect.TypeFor[models.Preparer](),
		reflect.TypeFor[models.FailureAllower](), reflect.TypeFor[models.Overloader](), reflect.TypeFor[models.Finisher](),
		reflect.TypeFor[models.Judge](), reflect.TypeFor[models.Excuser](), reflect.TypeFor[models.Sequencer](),
		reflect.TypeFor[models.Stepper](),
		reflect.TypeFor[models.Marker](),
	}

	check := func(of string, v any) {
		implementation := reflect.TypeOf(v)
		for _, i := range optional {
			for n := range i.NumMethod() {
				name := i.Method(n).Name
				if _, has := implementation.MethodByName(name); has && !implementation.Implements(i) {
					t.Errorf("%s: %v has a method %s but does not implement %v", of, implementation, name, i)
				}
			}
		}
	}

	for _, one := range Types() {
		if one.Model != nil {
			check(one.Name, one.Model())
		}

		for _, load := range []func() models.Load{one.Sim, one.Chaos} {
			if load != nil {
				check(one.Name, load())
			}
		}
	}
}
