package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/holdfastdb/holdfast/client"
)

// RPCCommand describes a command that makes one gRPC call. Methods and fields are named as in the .proto file, whose generated code must
// be linked into the binary. CLI.CommandGroup panics if a name does not exist.
type RPCCommand struct {
	Use, Short, Example string
	// Method is the full name of a unary method, such as holdfast.links.v1.Links/Create.
	Method string
	// Args are the request fields that positional arguments set. A repeated field at the end takes all remaining
	// arguments.
	Args []string
	// Flags maps request fields to help texts. Each flag's name and syntax are derived from its field:
	//
	//   - long_url becomes --long-url, and the nested field utm.source becomes --utm-source.
	//   - The map key "tags as tag" binds the field tags to the flag --tag.
	//   - A field in milliseconds takes a duration: idle_timeout_ms becomes --idle-timeout 5m. With a key such as
	//     "delay in seconds", a field in seconds takes a duration too.
	//   - A time takes RFC 3339 or a duration from now: expires_at_ms becomes --expires-in 24h. If the name ends in _after or
	//     _before, the duration is subtracted from now.
	//   - A field that ends in _bytes takes a size, such as 2GiB. A field of type bytes takes text or @FILE.
	//   - A list takes comma-separated values. A list of messages takes NAME=VALUE,NAME=VALUE for each message.
	Flags Help
	// Inherited maps request fields to the variables of a parent command's flags. Their values are copied into the request.
	Inherited map[string]*string
	// Columns are the fields to print in the table. They are either fields of the response, or fields of the messages in one of its
	// repeated fields, in which case each message becomes a row.
	// A column such as "delivery.state" is a field of a nested message.
	Columns []string
	// Vertical prints each non-empty column on its own line, as a name and a value. Use it for a single message with many fields.
	Vertical bool
	// Rewrite, if not nil, transforms the response's JSON before it is printed or the columns are extracted from it.
	Rewrite func(response proto.Message, encoded []byte) ([]byte, error)
	// Table, if not nil, builds the table instead of Columns.
	Table func(response proto.Message) *Table
	// Rejected reports whether a response is a negative result, which sets the exit code to 1. It may be nil.
	Rejected func(response proto.Message) bool
	// Wait is how long the method may block, in addition to CallTimeout.
	Wait time.Duration
}

// Help maps request fields to the help texts of their flags; see RPCCommand.Flags.
type Help = map[string]string

// RevisionHelp is the help text of a flag that makes a change conditional.
const RevisionHelp = "fail unless the settings have this revision"

// CommandGroup returns a command with a subcommand for each RPCCommand.
func (c *CLI) CommandGroup(use, short string, commands ...RPCCommand) *cobra.Command {
	parent := &cobra.Command{Use: use, Short: short}
	var examples []string
	for _, v := range commands {
		first, _, _ := strings.Cut(v.Example, "\n")
		examples = append(examples, first)
		parent.AddCommand(c.Command(v))
	}

	parent.Example = strings.Join(examples, "\n")
	return parent
}

func methodNamed(name string) protoreflect.MethodDescriptor {
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(name, "/", ".")))
	if err != nil {
		panic(fmt.Sprintf("method %s: %v", name, err))
	}
	return d.(protoreflect.MethodDescriptor)
}

// Command returns the command that v describes.
func (c *CLI) Command(v RPCCommand) *cobra.Command {
	method := methodNamed(v.Method)
	request := newMessage(method.Input())
	var args []*field
	for _, name := range v.Args {
		args = append(args, newField(request, name))
	}

	list := findListWithColumns(method.Output(), v.Columns)
	cmd := &cobra.Command{
		Use: v.Use, Short: v.Short, Example: v.Example, Args: argCountValidator(args), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, given []string) error {
			for name, value := range v.Inherited {
				if err := newField(request, name).Set(*value); err != nil {
					return UsageErrorf("--%s: %w", name, err)
				}
			}

			for i, text := range given {
				f := args[min(i, len(args)-1)]
				if err := f.Set(text); err != nil {
					return UsageErrorf("%s %q: %w", f.Name(), text, err)
				}
			}

			return c.withTimeout(cmd.Context(), CallTimeout+v.Wait, func(ctx context.Context, cl *client.Client) error {
				response := newMessage(method.Output()).Interface()

				// Conn never sends a call twice. If the response is lost, the error says that the call may have taken effect.
				if err := cl.Conn().Invoke(ctx, "/"+v.Method, request.Interface(), response); err != nil {
					return err
				}
				if err := fillPage(ctx, cl.Conn(), "/"+v.Method, request, response.ProtoReflect()); err != nil {
					return err
				}
				if err := c.printResponse(&v, response, list); err != nil {
					return err
				}
				if v.Rejected != nil && v.Rejected(response) {
					return ErrDenied
				}

				return nil
			})
		},
	}

	AddFlags(cmd, request.Interface(), v.Flags)
	return cmd
}

func (c *CLI) printResponse(v *RPCCommand, response proto.Message, list string) error {
	b, err := toJSON(response)
	if err == nil && v.Rewrite != nil {
		b, err = v.Rewrite(response, b)
	}
	if err != nil {
		return err
	}
	if v.Table != nil {
		return c.PrintValue(json.RawMessage(b), v.Table(response))
	}

	t, err := messageTable(v, response.ProtoReflect().Descriptor(), b, list)
	if err != nil {
		return err
	}
	if v.Vertical {
		t = verticalTable(t)
	}
	return c.PrintValue(json.RawMessage(b), t)
}

// AddFlags adds flags that set the fields of a request. RPCCommand.Flags describes the map.
func AddFlags(cmd *cobra.Command, request proto.Message, flags map[string]string) {
	for key, help := range flags {
		path, name, _ := strings.Cut(key, " as ")
		path, seconds := strings.CutSuffix(path, " in seconds")
		f := newField(request.ProtoReflect(), path)
		f.seconds = seconds
		f.isFlag = true
		flag := cmd.Flags().VarPF(f, cmp.Or(name, f.flagName()), "", help)

		switch f.Kind() {
		case protoreflect.BoolKind:
			flag.NoOptDefVal = "true" // a boolean flag needs no value
		case protoreflect.EnumKind:
			_ = cmd.RegisterFlagCompletionFunc(flag.Name, cobra.FixedCompletions(enumNames(f.Enum()), cobra.ShellCompDirectiveNoFileComp))
		}
	}
}

func newMessage(d protoreflect.MessageDescriptor) protoreflect.Message {
	t, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	if err != nil {
		panic(fmt.Sprintf("message %s: %v", d.FullName(), err))
	}
	return t.New()
}

// argCountValidator returns a validator that checks the number of positional arguments.
func argCountValidator(args []*field) cobra.PositionalArgs {
	switch n := len(args); {
	case n == 0:
		return cobra.NoArgs
	case args[n-1].IsList():
		return cobra.MinimumNArgs(n)
	default:
		return cobra.ExactArgs(n)
	}
}

// findListWithColumns returns the name of the repeated field of response whose messages have a field for every column. It returns "" if response
// itself has those fields, and panics if neither does.
func findListWithColumns(response protoreflect.MessageDescriptor, columns []string) string {
	has := func(m protoreflect.MessageDescriptor) bool {
		for _, column := range columns {
			name, _, _ := strings.Cut(column, ".")
			if m.Fields().ByName(protoreflect.Name(name)) == nil {
				return false
			}
		}
		return true
	}
	if has(response) {
		return ""
	}

	for i := range response.Fields().Len() {
		if f := response.Fields().Get(i); f.IsList() && f.Message() != nil && has(f.Message()) {
			return string(f.Name())
		}
	}

	panic(fmt.Sprintf("message %s does not have the fields %v", response.FullName(), columns))
}

// messageTable builds the table of a command from the JSON of its response, which is a message of the given type. It has a row for each
// message in the repeated field named by list, or a single row for the response itself if list is "".
func messageTable(v *RPCCommand, message protoreflect.MessageDescriptor, response []byte, list string) (*Table, error) {
	columns := v.Columns
	if len(columns) == 0 {
		return TextTable("done"), nil
	}

	var all map[string]any
	if err := fromJSON(response, &all); err != nil {
		return nil, err
	}

	rows := []any{all}
	if list != "" {
		rows = all[list].([]any)
		message = message.Fields().ByTextName(list).Message()
	}

	t := &Table{}
	for _, name := range columns {
		t.Header = append(t.Header, strings.NewReplacer("_", " ", ".", " ").Replace(strings.TrimSuffix(name, "_ms")))
	}

	for _, row := range rows {
		cells := make([]string, len(columns))
		for i, name := range columns {
			values := row.(map[string]any)
			fields := message.Fields()
			if parent, field, isNested := strings.Cut(name, "."); isNested {
				values, _ = values[parent].(map[string]any) // nil if the message is absent
				fields = fields.ByTextName(parent).Message().Fields()
				name = field
			}

			if !v.Vertical || !isEmptyCollection(values[name]) {
				cells[i] = fieldText(fields.ByTextName(name), values[name])
			}
			if encoded, _ := values[name+"_base64"].(string); encoded != "" { // bytes that RPCCommand.Rewrite cannot show as JSON
				cells[i] = "base64:" + encoded
			}
		}
		t.Add(cells...)
	}

	next, _ := all["next_page_token"].(string)
	t.AddNextPageHint(next)
	return t, nil
}

// isEmptyCollection reports whether a decoded JSON value is [] or {}.
func isEmptyCollection(value any) bool {
	switch value := value.(type) {
	case []any:
		return len(value) == 0
	case map[string]any:
		return len(value) == 0
	}
	return false
}

// verticalTable transposes the first row of t into one name-value row per column, and omits empty values.
func verticalTable(t *Table) *Table {
	lines := &Table{}
	for i, name := range t.Header {
		if cell := t.Rows[0][i]; cell != "" {
			lines.Add(name, cell)
		}
	}
	return lines
}

// TableOf converts a function that formats one response type into the form that RPCCommand.Table requires.
func TableOf[M proto.Message](table func(M) *Table) func(proto.Message) *Table {
	return func(m proto.Message) *Table { return table(m.(M)) }
}

// MergeFlags returns the union of several values of RPCCommand.Flags.
func MergeFlags(groups ...map[string]string) map[string]string {
	all := make(map[string]string)
	for _, group := range groups {
		maps.Copy(all, group)
	}
	return all
}
