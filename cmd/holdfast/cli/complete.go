package cli

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/client"
)

// completeTimeout bounds how long shell completion waits for the cluster to list names.
const completeTimeout = 2 * time.Second

// NameCompletion configures shell completion for the names of one kind of resource, such as queues. It specifies the method that lists
// the names, and the arguments and flags that take them.
type NameCompletion struct {
	// Parent is the path of a command, such as "queue schedule". Completion applies to each command below it whose usage line has
	// Placeholder as its first argument.
	Parent, Placeholder string
	// Method is the full name of a list method, whose response must have the list as its first field. Field is the field of each
	// list element that holds the name, or empty for a list of strings.
	Method, Field string
	// Flags lists the flags, in any command, whose values are completed with the same names.
	Flags []string
}

// RegisterCompletion sets up shell completion for top and its subcommands. If the Parent of a NameCompletion is outside top, only its
// Flags are registered. If several apply to the same argument, the last one wins. RegisterCompletion panics if a command, a method or
// a field does not exist.
func (c *CLI) RegisterCompletion(top *cobra.Command, all []NameCompletion) {
	for _, n := range all {
		c.completeFlags(top, n)
		words := strings.Fields(n.Parent)
		if words[0] != top.Name() {
			continue
		}

		parent, rest, err := top.Find(words[1:])
		if err != nil || len(rest) > 0 {
			panic("there is no command " + n.Parent)
		}
		completeBelow(parent, n.Placeholder, c.completion(n))
	}
}

func (c *CLI) completeFlags(cmd *cobra.Command, n NameCompletion) {
	for _, name := range n.Flags {
		if cmd.Flags().Lookup(name) != nil || cmd.PersistentFlags().Lookup(name) != nil {
			_ = cmd.RegisterFlagCompletionFunc(name, c.completion(n)) // fails only if one is already registered
		}
	}

	for _, child := range cmd.Commands() {
		c.completeFlags(child, n)
	}
}

// completeBelow registers complete for the first argument of each command below parent whose usage line has placeholder in that
// position. It skips "create" commands, which take a name that does not exist yet.
func completeBelow(parent *cobra.Command, placeholder string, complete cobra.CompletionFunc) {
	for _, cmd := range parent.Commands() {
		completeBelow(cmd, placeholder, complete)
		words := strings.Fields(cmd.Use)
		if len(words) < 2 || strings.Trim(words[1], "[].") != placeholder || cmd.Name() == "create" {
			continue
		}

		completeRest := cmd.ValidArgsFunction
		cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
			switch {
			case len(args) == 0:
				return complete(cmd, args, typed)
			case completeRest != nil:
				return completeRest(cmd, args, typed)
			}
			return nil, cobra.ShellCompDirectiveDefault
		}
	}
}

// completion returns a function that offers the names on the first page of a list.
func (c *CLI) completion(n NameCompletion) cobra.CompletionFunc {
	method := methodNamed(n.Method)
	list := method.Output().Fields().Get(0)
	nameOf := protoreflect.Value.String
	if n.Field != "" {
		field := newField(newMessage(list.Message()), n.Field).FieldDescriptor
		nameOf = func(item protoreflect.Value) string { return item.Message().Get(field).String() }
	}

	return func(cmd *cobra.Command, _ []string, typed string) (names []string, _ cobra.ShellCompDirective) {
		request := listRequest(method, cmd, typed)
		response := newMessage(method.Output())
		ctx, cancel := context.WithTimeout(cmd.Context(), completeTimeout)
		defer cancel()

		err := c.WithClient(ctx, func(ctx context.Context, cl *client.Client) error {
			return cl.Conn().Invoke(ctx, "/"+n.Method, request.Interface(), response.Interface())
		})
		if err != nil {
			return nil, cobra.ShellCompDirectiveError
		}

		items := response.Get(list).List()
		for i := range items.Len() {
			if name := nameOf(items.Get(i)); strings.HasPrefix(name, typed) {
				names = append(names, printable(name))
			}
		}
		return names, cobra.ShellCompDirectiveNoFileComp
	}
}

// listRequest builds a request for the names with the typed prefix, scoped to the project, environment or database given on the
// command line.
func listRequest(method protoreflect.MethodDescriptor, cmd *cobra.Command, typed string) protoreflect.Message {
	request := newMessage(method.Input())
	values := map[string]string{"prefix": typed, "page_size": "1000"}
	for _, scope := range []string{"project", "env", "database"} {
		if flag := cmd.Flag(scope); flag != nil {
			values[scope] = flag.Value.String()
		}
	}

	for name, value := range values {
		if method.Input().Fields().ByName(protoreflect.Name(name)) != nil {
			_ = newField(request, name).Set(value) // fails only for invalid UTF-8, which matches no name
		}
	}
	return request
}
