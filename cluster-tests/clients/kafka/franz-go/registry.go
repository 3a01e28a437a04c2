// Checks the routes and error codes of franz-go's registry client: `member registry URL OTHER_URL FORMAT_JSON`.
// It writes to one node and reads from the other. It changes global settings, so nothing else may use the registry meanwhile.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"

	"github.com/twmb/franz-go/pkg/sr"
)

type registryCheck struct {
	writer, reader *sr.Client
	// All subjects start with the prefix.
	prefix, subject, addressSubject      string
	address, first, second, incompatible sr.Schema
}

var background = context.Background()

func with(parameters ...sr.Param) context.Context {
	return sr.WithParams(background, parameters...)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error {
	return err
}

func expect[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("expected %+v, but got %+v", expected, actual))
	}
}

func expectError(err error, expected *sr.Error) {
	response, ok := errors.AsType[*sr.ResponseError](err)
	// The first three digits of a code are the HTTP status.
	if !ok || response.ErrorCode != expected.Code || fmt.Sprint(response.StatusCode) != fmt.Sprint(expected.Code)[:3] {
		panic(fmt.Sprintf("expected error %d, but got %#v", expected.Code, err))
	}
}

func checkRegistry(url, otherURL, formatJSON string) {
	var format struct {
		Type                                           sr.SchemaType
		Reference, Address, Order, Newer, Incompatible string
	}
	expect(json.Unmarshal([]byte(formatJSON), &format), nil)

	prefix := "go/" + format.Type.String()
	references := []sr.SchemaReference{{Name: format.Reference, Subject: prefix + " address", Version: 1}}
	order := func(text string) sr.Schema { return sr.Schema{Type: format.Type, Schema: text, References: references} }
	c := registryCheck{
		writer:         must(sr.NewClient(sr.URLs(url))),
		reader:         must(sr.NewClient(sr.URLs(otherURL))),
		prefix:         prefix,
		subject:        prefix + "-value",
		addressSubject: references[0].Subject,
		address:        sr.Schema{Type: format.Type, Schema: format.Address},
		first:          order(format.Order),
		second:         order(format.Newer),
		incompatible:   order(format.Incompatible),
	}

	expectError(errorOf(c.writer.CreateSchema(background, c.subject, c.first)), sr.ErrInvalidSchema)
	must(c.writer.CreateSchema(background, c.addressSubject, c.address))
	first := must(c.writer.CreateSchema(background, c.subject, c.first))
	second := must(c.writer.CreateSchema(background, c.subject, c.second))
	c.checkLookups(first, second)
	c.checkListings(first, second)
	c.checkInvalidRequests()
	c.checkLevels()
	c.checkModes(first)
	c.checkDeletions(first)
}

func (c registryCheck) checkLookups(first, second sr.SubjectSchema) {
	expect([]int{first.Version, second.Version}, []int{1, 2})
	expect(first.Type, c.first.Type)
	expect(first.References, c.first.References)
	expect(must(c.writer.CreateSchema(with(sr.Normalize), c.subject, c.first)), first)

	expect(must(c.reader.LookupSchema(background, c.subject, c.first)), first)
	expect(must(c.reader.LookupSchema(background, c.subject, first.Schema)), first)
	expect(must(c.reader.SchemaByID(background, first.ID)), first.Schema)
	expect(must(c.reader.SchemaByGUID(background, first.GUID)).Schema, first.Schema)
	expect(must(c.reader.SchemaTextByID(background, first.ID)), first.Schema.Schema)
	expect(must(c.reader.SchemaByVersion(background, c.subject, 1)), first)
	expect(must(c.reader.SchemaByVersion(background, c.subject, -1)), second)
	expect(must(c.reader.SchemaTextByVersion(background, c.subject, -1)), second.Schema.Schema)

	serialized := must(c.reader.SchemaByID(with(sr.Format("serialized")), first.ID))
	expect(serialized.Schema != first.Schema.Schema, first.Type == sr.TypeProtobuf)
	expect(must(c.reader.LookupSchema(background, c.subject, serialized)), first)
}

func (c registryCheck) checkListings(first, second sr.SubjectSchema) {
	expect(must(c.reader.SupportedTypes(background)), []sr.SchemaType{sr.TypeAvro, sr.TypeProtobuf, sr.TypeJSON})
	expect(must(c.reader.Contexts(background)), []string{"."})

	prefix := sr.SubjectPrefix(c.prefix)
	expect(must(c.reader.Subjects(with(prefix))), []string{c.addressSubject, c.subject})
	expect(must(c.reader.Subjects(with(prefix, sr.Limit(1)))), []string{c.addressSubject})
	expect(must(c.reader.Subjects(with(prefix, sr.Offset(1)))), []string{c.subject})
	expect(must(c.reader.SubjectVersions(background, c.subject)), []int{1, 2})
	expect(must(c.reader.Schemas(background, c.subject)), []sr.SubjectSchema{first, second})
	expect(must(c.reader.AllSchemas(with(sr.SubjectPrefix(c.subject)))), []sr.SubjectSchema{first, second})
	expect(must(c.reader.AllSchemas(with(sr.SubjectPrefix(c.subject), sr.LatestOnly))), []sr.SubjectSchema{second})

	expect(must(c.reader.SubjectsByID(background, first.ID)), []string{c.subject})
	expect(must(c.reader.SchemaVersionsByID(background, second.ID)), []sr.SubjectVersion{{Subject: c.subject, Version: 2}})
	expect(must(c.reader.SchemaUsagesByID(background, first.ID)), []sr.SubjectSchema{first})
	expect(len(must(c.reader.SchemaReferences(background, c.addressSubject, 1))), 2)
}

func (c registryCheck) checkInvalidRequests() {
	expectError(errorOf(c.reader.SubjectVersions(background, "unknown")), sr.ErrSubjectNotFound)
	expectError(errorOf(c.reader.LookupSchema(background, "unknown", c.first)), sr.ErrSubjectNotFound)
	expectError(errorOf(c.reader.SchemaByVersion(background, c.subject, 3)), sr.ErrVersionNotFound)
	expectError(errorOf(c.reader.SchemaByVersion(background, c.subject, 0)), sr.ErrInvalidVersion)
	expectError(errorOf(c.reader.SchemaByID(background, math.MaxInt32)), sr.ErrSchemaNotFound)
	expectError(errorOf(c.reader.SchemaByGUID(background, "00000000-0000-0000-0000-000000000001")), sr.ErrSchemaNotFound)
	expectError(errorOf(c.reader.LookupSchema(background, c.subject, c.incompatible)), sr.ErrSchemaNotFound)

	register := func(subject string, schema sr.Schema) error {
		return errorOf(c.writer.RegisterSchema(background, subject, schema, -1, -1))
	}
	expectError(register(c.subject, sr.Schema{Type: c.first.Type, Schema: "{"}), sr.ErrInvalidSchema)
	expectError(register(":.context:subject", c.address), sr.ErrInvalidSubject)

	large := c.address
	large.Schema += strings.Repeat(" ", 1<<20)
	expectError(register(c.subject, large), sr.ErrSchemaTooLarge)

	withRule := c.first
	withRule.SchemaRuleSet = &sr.SchemaRuleSet{DomainRules: []sr.SchemaRule{{Name: "encrypt", Type: "ENCRYPT"}}}
	expectError(register(c.subject, withRule), sr.ErrInvalidRuleset)
}

func (c registryCheck) checkLevels() {
	// The version -1 is the latest one, and -2 stands for all that the level requires.
	for _, version := range []int{1, -1, -2} {
		expect(must(c.reader.CheckCompatibility(background, c.subject, version, c.second)).Is, true)
		verdict := must(c.reader.CheckCompatibility(with(sr.Verbose), c.subject, version, c.incompatible))
		expect(verdict.Is, false)
		expect(len(verdict.Messages) > 0, true)
	}
	expectError(errorOf(c.writer.CreateSchema(background, c.subject, c.incompatible)), sr.ErrIncompatibleSchema)

	level := func(results []sr.CompatibilityResult) sr.CompatibilityLevel {
		return must(results[0].Level, results[0].Err)
	}
	for _, subject := range []string{sr.GlobalSubject, c.subject} {
		for value := sr.CompatFullTransitive; value >= sr.CompatNone; value-- {
			expect(level(c.writer.SetCompatibility(background, sr.SetCompatibility{Level: value}, subject)), value)
			expect(level(c.reader.Compatibility(background, subject)), value)
		}
		expect(must(c.writer.CheckCompatibility(background, c.subject, -2, c.incompatible)).Is, true)
		expect(level(c.writer.ResetCompatibility(background, subject)), sr.CompatNone)
	}
	expect(level(c.reader.Compatibility(with(sr.DefaultToGlobal), c.subject)), sr.CompatBackward)
	expectError(c.reader.Compatibility(background, c.subject)[0].Err, sr.ErrSubjectLevelCompatibilityNotConfigured)
}

func (c registryCheck) checkModes(first sr.SubjectSchema) {
	mode := func(results []sr.ModeResult) sr.Mode { return must(results[0].Mode, results[0].Err) }
	for _, subject := range []string{sr.GlobalSubject, c.subject} {
		expect(mode(c.writer.SetMode(background, sr.ModeReadOnly, subject)), sr.ModeReadOnly)
		expect(mode(c.reader.Mode(background, subject)), sr.ModeReadOnly)
		expectError(c.writer.DeleteSchema(background, c.subject, 1, sr.SoftDelete), sr.ErrOperationNotPermitted)
		expect(mode(c.writer.ResetMode(background, subject)), sr.ModeReadOnly)
	}
	expect(mode(c.reader.Mode(with(sr.DefaultToGlobal), c.subject)), sr.ModeReadWrite)
	expectError(c.reader.Mode(background, c.subject)[0].Err, sr.ErrSubjectLevelModeNotConfigured)

	importAs := func(id int) (sr.SubjectSchema, error) {
		return c.writer.CreateSchemaWithIDAndVersion(background, c.subject, c.incompatible, id, 5)
	}
	id := first.ID + 1000
	expectError(errorOf(importAs(id)), sr.ErrOperationNotPermitted)
	expectError(c.writer.SetMode(background, sr.ModeImport, c.subject)[0].Err, sr.ErrOperationNotPermitted)
	expect(mode(c.writer.SetMode(with(sr.Force), sr.ModeImport, c.subject)), sr.ModeImport)
	expectError(errorOf(importAs(first.ID)), sr.ErrOperationNotPermitted)
	imported := must(importAs(id))
	expect([]int{imported.ID, imported.Version}, []int{id, 5})
	expect(mode(c.writer.ResetMode(background, c.subject)), sr.ModeImport)
}

func (c registryCheck) checkDeletions(first sr.SubjectSchema) {
	expectError(c.writer.DeleteSchema(background, c.addressSubject, 1, sr.SoftDelete), sr.ErrReferenceExists)
	expectError(c.writer.DeleteSchema(background, c.subject, 1, sr.HardDelete), sr.ErrSchemaVersionNotSoftDeleted)
	expect(c.writer.DeleteSchema(background, c.subject, 1, sr.SoftDelete), nil)
	expectError(c.writer.DeleteSchema(background, c.subject, 1, sr.SoftDelete), sr.ErrSchemaVersionSoftDeleted)
	expect(must(c.reader.SubjectVersions(background, c.subject)), []int{2, 5})
	expect(must(c.reader.SubjectVersions(with(sr.ShowDeleted), c.subject)), []int{1, 2, 5})
	expect(must(c.reader.SubjectVersions(with(sr.DeletedOnly), c.subject)), []int{1})
	expectError(errorOf(c.reader.SchemaByVersion(background, c.subject, 1)), sr.ErrVersionNotFound)
	expect(must(c.reader.LookupSchema(with(sr.ShowDeleted), c.subject, c.first)), first)
	expect(must(c.reader.SchemaByID(background, first.ID)), first.Schema)
	expect(c.writer.DeleteSchema(background, c.subject, 1, sr.HardDelete), nil)
	expectError(errorOf(c.writer.SchemaByID(background, first.ID)), sr.ErrSchemaNotFound)

	expectError(errorOf(c.writer.DeleteSubject(background, c.subject, sr.HardDelete)), sr.ErrSubjectNotSoftDeleted)
	expect(must(c.writer.DeleteSubject(background, c.subject, sr.SoftDelete)), []int{2, 5})
	expectError(errorOf(c.writer.DeleteSubject(background, c.subject, sr.SoftDelete)), sr.ErrSubjectSoftDeleted)
	expect(must(c.reader.Subjects(with(sr.SubjectPrefix(c.prefix), sr.DeletedOnly))), []string{c.subject})
	expect(must(c.writer.DeleteSubject(background, c.subject, sr.HardDelete)), []int{2, 5})
	expect(must(c.reader.Subjects(with(sr.SubjectPrefix(c.prefix), sr.ShowDeleted))), []string{c.addressSubject})
}
