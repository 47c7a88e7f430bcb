package cli

import (
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/api/pb/options"
)

// allowEmptyAnnotation is the key of the flag annotation that AllowEmpty sets.
const allowEmptyAnnotation = "may be empty"

// AllowEmpty lets the given flags be set to "", which is otherwise a usage error. Use it where "" has a meaning of its own, such as
// removing a value.
func AllowEmpty(cmd *cobra.Command, names ...string) {
	for _, name := range names {
		if err := cmd.Flags().SetAnnotation(name, allowEmptyAnnotation, []string{"true"}); err != nil {
			panic(err) // the flag does not exist
		}
	}
}

// rejectEmpty returns an error if a flag was set to "" or to a forbidden 0, which would otherwise be treated as omitting the flag.
// This keeps an unset shell variable from making a command change more than intended.
func rejectEmpty(cmd *cobra.Command) (err error) {
	if cmd.Parent() == cmd.Root() { // top-level commands such as start and dev validate their own flags
		return nil
	}

	// Pagination loops start with an empty token, and the other exempt flags do not select what a command changes.
	exempt := []string{"page-token", "next", "reason", "description"}
	cmd.Flags().Visit(func(f *pflag.Flag) {
		isShared := cmd.Root().PersistentFlags().Lookup(f.Name) == f
		if isEmpty(f.Value) && !isShared && f.Annotations[allowEmptyAnnotation] == nil && !slices.Contains(exempt, f.Name) {
			err = UsageErrorf("--%s is empty: give it a value, or leave it out", f.Name)
		}
		if isForbiddenZero(f.Value) {
			err = UsageErrorf("--%s is 0: give it another value, or leave it out", f.Name)
		}
	})
	return err
}

func isEmpty(value pflag.Value) bool {
	switch v := value.(type) {
	case *field:
		canBeCleared := v.HasPresence() || v.outer != nil
		return v.empty && !canBeCleared && v.Kind() != protoreflect.BytesKind
	case pflag.SliceValue:
		return len(v.GetSlice()) == 0 || slices.Contains(v.GetSlice(), "")
	}
	return value.Type() == "string" && value.String() == ""
}

// isForbiddenZero reports whether a flag sets a field with the option nonzero to 0, which gRPC cannot tell from an absent field.
func isForbiddenZero(value pflag.Value) bool {
	f, ok := value.(*field)
	if !ok || f.empty || f.message.Has(f.FieldDescriptor) {
		return false
	}
	return proto.GetExtension(f.Options(), options.E_Nonzero).(bool)
}

// IfSet returns a pointer to value if the named flag is on the command line, and otherwise nil. It is for optional request fields.
func IfSet[T any](cmd *cobra.Command, flag string, value T) *T {
	if !cmd.Flags().Changed(flag) {
		return nil
	}
	return &value
}
