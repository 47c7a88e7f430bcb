package render

import (
	"bytes"
	"errors"
	"fmt"
	"html/template"
	"io"
	"regexp"
	"slices"
	"strings"
	"text/template/parse"

	"golang.org/x/net/html"
)

// html/template is made for web pages. Besides escaping variables, it edits the author's markup: it removes comments, which in a
// mail carry the layout for Outlook. This file keeps the escaping and undoes the edits, in three steps:
//
//  1. Hide the comments from the escaper. A comment without actions is blanked out. Of a comment with actions, only the delimiters
//     are hidden, so that its variables are escaped for the HTML that Outlook finds inside.
//  2. Let html/template add its escaping functions to the actions.
//  3. Put the author's text back.

// The names of functions that html/template adds to actions. They are not part of its API, so tests check that they still apply.
const urlFilterFunction, scriptValueFunction = "_html_template_urlfilter", "_html_template_jsvalescaper"

// probe replaces the delimiters of a comment with actions. The escaper turns its "<" into "&lt;" only between tags. A probe that
// survives therefore shows that the comment ends inside a tag or a style sheet, where Outlook and other clients would disagree about
// the context of later variables.
const probe = "<\xff"

// actionPlaceholder stands for an action while the text around it is tokenized.
const actionPlaceholder = 0

// compileHTML compiles the HTML of a mail.
func (p *program) compileHTML(name, source string) (executable, error) {
	t, err := p.escapeHTML(name, source, true)
	if err == nil {
		return t, nil
	}

	// A template stored below feature level 18 may have any markup in its comments. It stays usable: html/template then sees the
	// comments, and prints nothing for the variables in them.
	t, err = p.escapeHTML(name, source, false)
	if err != nil {
		return nil, err
	}

	p.flaw = fmt.Errorf("template: %s: a comment that contains {{…}} must not end inside a tag, an attribute or a style sheet", name)
	return t, nil
}

// escapeHTML parses and escapes a template, and restores its text. It skips the first of the three steps unless hidesComments is set.
func (p *program) escapeHTML(name, source string, hidesComments bool) (*template.Template, error) {
	t, err := template.New(name).Option("missingkey=error").Funcs(p.functions()).Parse(source)
	if err != nil {
		return nil, err
	}

	trees := make(map[string]*parse.Tree)
	for _, defined := range t.Templates() {
		if defined.Tree != nil {
			trees[defined.Name()] = defined.Tree
		}
	}

	escaping, err := p.instrument(trees)
	if err != nil {
		return nil, err
	}
	if escaping > float64(maxEscapingFactor*len(source)) {
		return nil, fmt.Errorf("template: %s: loops and calls of templates are nested too deep for HTML", name)
	}

	used := usedTrees(trees, name)
	originals := make(map[*parse.TextNode][]byte)
	for _, tree := range used {
		texts := nodesOf[*parse.TextNode](tree.Root)
		for _, text := range texts {
			originals[text] = text.Text
		}
		if hidesComments {
			hideComments(texts)
		}
	}

	if err := runEscaper(t); err != nil {
		return nil, err
	}

	for text, original := range originals {
		if bytes.Contains(text.Text, []byte(probe)) {
			return nil, errors.New("a comment does not end in the context in which it began")
		}
		text.Text = restoreText(original, text.Text)
	}
	for _, tree := range used {
		allowObjectsInScripts(tree)
	}

	return t.Funcs(p.insertedFunctions()).Funcs(template.FuncMap{urlFilterFunction: filterURL}), nil
}

// runEscaper makes html/template escape t, which it does at the start of the first execution. The execution itself stops at its first step.
func runEscaper(t *template.Template) error {
	stopped := errors.New("stopped")
	t.Funcs(template.FuncMap{stepFunction: func(int) (string, error) { return "", stopped }})

	if err := t.Execute(io.Discard, nil); !errors.Is(err, stopped) {
		return err
	}
	return nil
}

// usedTrees returns the named template and those that it calls, directly or indirectly. html/template escapes only these.
func usedTrees(trees map[string]*parse.Tree, name string) (used []*parse.Tree) {
	if trees[name] != nil {
		used = append(used, trees[name])
	}

	for i := 0; i < len(used); i++ {
		for _, call := range nodesOf[*parse.TemplateNode](used[i].Root) {
			if !slices.Contains(used, trees[call.Name]) {
				used = append(used, trees[call.Name])
			}
		}
	}
	return used
}

// nodesOf returns the nodes of the type N in a list and its branches, in source order.
func nodesOf[N parse.Node](list *parse.ListNode) (nodes []N) {
	if list == nil {
		return nil
	}

	for _, node := range list.Nodes {
		var branch parse.BranchNode
		switch n := node.(type) {
		case N:
			nodes = append(nodes, n)
		case *parse.IfNode:
			branch = n.BranchNode
		case *parse.WithNode:
			branch = n.BranchNode
		case *parse.RangeNode:
			branch = n.BranchNode
		}
		nodes = append(nodes, nodesOf[N](branch.List)...)
		nodes = append(nodes, nodesOf[N](branch.ElseList)...)
	}
	return nodes
}

// hideComments replaces the texts of one template with copies in which the comments are hidden.
func hideComments(texts []*parse.TextNode) {
	var joined []byte
	for _, text := range texts {
		joined = append(joined, text.Text...)
		joined = append(joined, actionPlaceholder)
	}

	overwriteComments(joined)

	for _, text := range texts {
		size := len(text.Text)
		text.Text = joined[:size:size]
		joined = joined[size+1:]
	}
}

const commentOpener = "<!--"

// commentClosers are the sequences that end a comment in HTML5.
var commentClosers = []string{"-->", "--!>"}

// overwriteComments hides the comments in markup, in place. To the tokenizer, <![endif]> and <?xml …?> are comments too.
func overwriteComments(markup []byte) {
	tokenizer := html.NewTokenizer(bytes.NewReader(markup))
	for kind := tokenizer.Next(); kind != html.ErrorToken; kind = tokenizer.Next() {
		size := len(tokenizer.Raw())
		token := markup[:size]
		markup = markup[size:]

		switch {
		case kind == html.StartTagToken:
			// Mail clients run no scripts, so they parse the content of <noscript> as markup.
			if name, _ := tokenizer.TagName(); string(name) == "noscript" {
				tokenizer.NextIsNotRawText()
			}
		case kind != html.CommentToken:
		case bytes.IndexByte(token, actionPlaceholder) < 0:
			overwrite(token, "")
		default:
			overwriteDelimiters(token)
		}
	}
}

// overwriteDelimiters exposes the content of a comment to the escaper. It leaves an unclosed comment for the escaper to reject.
func overwriteDelimiters(comment []byte) {
	closer := slices.IndexFunc(commentClosers, func(closer string) bool { return bytes.HasSuffix(comment, []byte(closer)) })
	if closer < 0 || !bytes.HasPrefix(comment, []byte(commentOpener)) {
		return
	}

	end := len(comment) - len(commentClosers[closer])
	overwrite(comment[:len(commentOpener)], probe)
	overwrite(comment[end:], probe)

	// Comments do not nest, so further openers mean nothing. Without them, the recursion is only one level deep.
	content := comment[len(commentOpener):end]
	copy(content, bytes.ReplaceAll(content, []byte(commentOpener), []byte("    ")))
	overwriteComments(content)
}

// overwrite fills b with text, padded with spaces.
func overwrite(b []byte, text string) {
	for i := copy(b, text); i < len(b); i++ {
		b[i] = ' '
	}
}

// restoreText returns the author's text in place of the escaper's. It keeps one edit: a "<" right before an action stays escaped,
// because a variable could otherwise complete it to a tag or a comment.
func restoreText(original, edited []byte) []byte {
	for _, rest := range []string{"", "/", "!", "!-"} {
		before, isOpen := bytes.CutSuffix(original, []byte("<"+rest))
		if isOpen && bytes.HasSuffix(edited, []byte("&lt;"+rest)) {
			return slices.Concat(before, []byte("&lt;"+rest))
		}
	}
	return original
}

// allowObjectsInScripts removes the check for printable values from the actions that print JSON, such as those in JSON-LD.
func allowObjectsInScripts(tree *parse.Tree) {
	for _, action := range nodesOf[*parse.ActionNode](tree.Root) {
		if slices.ContainsFunc(action.Pipe.Cmds, calls(scriptValueFunction)) {
			action.Pipe.Cmds = slices.DeleteFunc(action.Pipe.Cmds, calls(printableFunction))
		}
	}
}

// safeScheme matches the start of the absolute URLs that a variable may supply in a mail. Other schemes can start programs on the
// recipient's computer.
var safeScheme = regexp.MustCompile(`^(?i:(https?|mailto|tel|sms|geo|webcal|cid):|data:image/(png|gif|jpeg|webp);base64,)`)

const errUnsafeURL = valueError("is a URL whose scheme is not http, https, mailto, tel, sms, geo, webcal or cid: " +
	"write other schemes into the template, as in myapp://{{.path}}")

// filterURL replaces html/template's filter for a variable at the start of a URL, which allows too few schemes and prints
// filterMarker instead of failing.
func filterURL(value any) (string, error) {
	link := fmt.Sprint(value)
	scheme, _, hasColon := strings.Cut(link, ":")
	if hasColon && !strings.Contains(scheme, "/") && !safeScheme.MatchString(link) {
		return "", errUnsafeURL
	}
	return link, nil
}

// filterMarker is what html/template prints in place of a value that is unsafe in its context.
const filterMarker = "ZgotmplZ"

const (
	errFiltered = valueError("cannot be used safely at this place in the HTML: " +
		"put attribute values in quotes, and use only plain values such as #ff0000 or 12px in CSS")
	errClosesComment = valueError(`would form "-->" with the text around it, which ends an HTML comment`)
)

// checkHTML returns an error if chunk must not be appended to the HTML rendered so far. A chunk is the output of one action, or the
// text between two actions.
func (p *program) checkHTML(chunk []byte) error {
	if bytes.Contains(chunk, []byte(filterMarker)) && !strings.Contains(p.printedText, filterMarker) {
		return errFiltered
	}

	// Escaping removes ">" from variables, but not the dashes that could precede a ">" of the template.
	for _, closer := range commentClosers {
		for split := 1; split < len(closer); split++ {
			if bytes.HasSuffix(p.output, []byte(closer[:split])) && bytes.HasPrefix(chunk, []byte(closer[split:])) {
				return errClosesComment
			}
		}
	}
	return nil
}
