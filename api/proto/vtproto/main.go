// Command vtproto is a plugin for protoc. It runs the vtprotobuf generator only for the messages selected in messages.go. The stock
// vtprotobuf plugin generates code for every message of a file, and its output is several times as long as that of protoc-gen-go.
package main

import (
	"fmt"
	"slices"
	"strings"

	_ "github.com/planetscale/vtprotobuf/features/marshal"
	_ "github.com/planetscale/vtprotobuf/features/pool"
	_ "github.com/planetscale/vtprotobuf/features/size"
	_ "github.com/planetscale/vtprotobuf/features/unmarshal"
	"github.com/planetscale/vtprotobuf/generator"
	"google.golang.org/protobuf/compiler/protogen"
)

func main() {
	protogen.Options{}.Run(func(plugin *protogen.Plugin) error {
		for _, g := range append(groups, unlistedGroup(plugin)) {
			if err := generate(plugin, g); err != nil {
				return err
			}
		}
		return nil
	})
}

// unlistedGroup returns a message group for the .proto files whose folder is not mentioned in messages.go.
func unlistedGroup(plugin *protogen.Plugin) group {
	folderOf := func(path string) string {
		folder, _, _ := strings.Cut(path, "/")
		return folder
	}

	listed := slices.Clone(skippedFolders)
	for _, g := range groups {
		for path := range g.messages {
			listed = append(listed, folderOf(path))
		}
	}

	rest := group{features: stateMachineFeatures, messages: make(map[string][]string)}
	for _, file := range plugin.Files {
		path, ours := strings.CutPrefix(file.Desc.Path(), "holdfast/")
		if ours && !slices.Contains(listed, folderOf(path)) {
			rest.messages[path] = wholeFile
		}
	}
	return rest
}

// generate writes the code for the messages of a group.
func generate(plugin *protogen.Plugin, g group) error {
	chosen, err := choose(plugin, g)
	if err != nil {
		return err
	}

	// The generator processes every message of every file marked for generation, so hide the other messages until it is done.
	for _, file := range plugin.Files {
		all := file.Messages
		defer func() { file.Messages = all }()
		file.Messages = slices.DeleteFunc(slices.Clone(all), func(m *protogen.Message) bool { return !chosen[m] })
		isOurs := file.Desc.Package().Parent() != "google"
		file.Generate = isOurs && len(file.Messages) > 0
	}

	config := generator.Config{Poolable: generator.NewObjectSet(), PoolableExclude: generator.NewObjectSet()}
	for _, name := range g.pooled {
		if err := config.Poolable.Set(name); err != nil {
			return err
		}
	}

	gen, err := generator.NewGenerator(plugin, g.features, &config)
	if err != nil {
		return err
	}

	gen.Generate()
	return nil
}

// choose returns the messages that a group lists, and, recursively, the message types of their fields.
func choose(plugin *protogen.Plugin, g group) (map[*protogen.Message]bool, error) {
	chosen := make(map[*protogen.Message]bool)
	var add func(m *protogen.Message)
	add = func(m *protogen.Message) {
		if m == nil || chosen[m] {
			return
		}

		chosen[m] = true
		for _, field := range m.Fields {
			add(field.Message)
		}
	}

	for path, names := range g.messages {
		file, ok := plugin.FilesByPath["holdfast/"+path]
		if !ok {
			return nil, fmt.Errorf("messages.go lists the file %s, which does not exist", path)
		}

		if names == nil {
			for _, m := range file.Messages {
				add(m)
			}
		}

		for _, name := range names {
			i := slices.IndexFunc(file.Messages, func(m *protogen.Message) bool { return m.GoIdent.GoName == name })
			if i < 0 {
				return nil, fmt.Errorf("messages.go lists %s, which is not in %s", name, path)
			}
			add(file.Messages[i])
		}
	}

	return chosen, nil
}
