import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.avro.AvroSchema;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.CachedSchemaRegistryClient;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.entities.SchemaReference;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.entities.SubjectVersion;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.exceptions.RestClientException;

/** Checks Confluent's registry client: {@code RegistryClient URL OTHER_URL}. It writes to one node and reads from the other. */
public class RegistryClient {
    static final String SUBJECT = "java-value";
    static final String ADDRESS_SUBJECT = "java/address";
    static final String ADDRESS = """
        {"type": "record", "name": "Address", "namespace": "java", "fields": [{"name": "city", "type": "string"}]}""";
    static final AvroSchema FIRST = order("");
    static final AvroSchema SECOND = order("""
        , {"name": "note", "type": ["null", {"type": "string", "avro.java.string": "String"}], "default": null}""");
    static final AvroSchema INCOMPATIBLE = order("""
        , {"name": "total", "type": "double"}""");

    static String[] urls;

    public static void main(String[] arguments) throws Exception {
        urls = arguments;
        var id = register();
        checkCompatibility();
        delete(id);
    }

    static int register() throws Exception {
        writer().register(ADDRESS_SUBJECT, new AvroSchema(ADDRESS));
        var id = writer().register(SUBJECT, FIRST);
        expect(id, writer().register(SUBJECT, FIRST, true));
        expect(id, reader().getId(SUBJECT, FIRST));
        expect(1, reader().getVersion(SUBJECT, FIRST));
        expect(FIRST.canonicalString(), reader().getSchemaById(id).canonicalString());
        expect(FIRST.references(), reader().getSchemaBySubjectAndId(SUBJECT, id).references());
        expect(List.of(SUBJECT), reader().getAllSubjectsById(id));
        expect(List.of(new SubjectVersion(SUBJECT, 1)), reader().getAllVersionsById(id));
        expectError(40403, () -> reader().getId(SUBJECT, SECOND));
        expectError(40403, () -> reader().getSchemaById(Integer.MAX_VALUE));

        var secondId = writer().register(SUBJECT, SECOND);
        expect(secondId, reader().getLatestSchemaMetadata(SUBJECT).getId());
        expect(id, reader().getSchemaMetadata(SUBJECT, 1).getId());
        expect(SECOND.canonicalString(), reader().getSchemaById(secondId).canonicalString());
        expect(List.of(1, 2), reader().getAllVersions(SUBJECT));
        expect(2, reader().getSchemas(SUBJECT, false, false).size());
        expect(List.of(SUBJECT, ADDRESS_SUBJECT), reader().getAllSubjectsByPrefix("java"));
        return id;
    }

    static void checkCompatibility() throws Exception {
        expect(true, reader().testCompatibility(SUBJECT, FIRST));
        expect(true, reader().testCompatibility("java-unknown", FIRST));
        expect(false, reader().testCompatibility(SUBJECT, INCOMPATIBLE));
        expect(true, reader().testCompatibilityVerbose(SUBJECT, INCOMPATIBLE).toString().contains("total"));
        expect(List.of(), reader().testCompatibilityVerbose(SUBJECT, SECOND));
        expectError(409, () -> writer().register(SUBJECT, INCOMPATIBLE));

        expect("BACKWARD", reader().getCompatibility(null));
        expectError(40408, () -> reader().getCompatibility(SUBJECT));
        expect("FORWARD", writer().updateCompatibility(SUBJECT, "FORWARD"));
        expect("FORWARD", reader().getCompatibility(SUBJECT));
        writer().register(SUBJECT, INCOMPATIBLE);
        writer().deleteCompatibility(SUBJECT);
        expectError(40408, () -> reader().getCompatibility(SUBJECT));

        expect("READWRITE", reader().getMode());
        expect("READONLY", writer().setMode("READONLY", SUBJECT));
        expect("READONLY", reader().getMode(SUBJECT));
        expectError(42205, () -> writer().deleteSubject(SUBJECT));
        writer().deleteMode(SUBJECT);
    }

    static void delete(int id) throws Exception {
        expectError(42206, () -> writer().deleteSubject(ADDRESS_SUBJECT));
        expect(3, writer().deleteSchemaVersion(SUBJECT, "3"));
        expect(List.of(1, 2), reader().getAllVersions(SUBJECT));
        expect(List.of(1, 2, 3), reader().getAllVersions(SUBJECT, true));
        expect(3, writer().deleteSchemaVersion(SUBJECT, "3", true));

        expect(List.of(1, 2), writer().deleteSubject(SUBJECT));
        expectError(40401, () -> reader().getAllVersions(SUBJECT));
        expect(FIRST.canonicalString(), reader().getSchemaById(id).canonicalString());
        expect(List.of(1, 2), writer().deleteSubject(SUBJECT, true));
        expectError(40403, () -> writer().getSchemaById(id));
    }

    static AvroSchema order(String moreFields) {
        var text = """
            {"type": "record", "name": "Order", "namespace": "java", "fields": [{"name": "address", "type": "Address"}%s]}""";
        var references = List.of(new SchemaReference("java.Address", ADDRESS_SUBJECT, 1));
        return new AvroSchema(text.formatted(moreFields), references, Map.of("java.Address", ADDRESS), null);
    }

    // Each request uses a new client, so that its cache cannot answer.
    static CachedSchemaRegistryClient writer() {
        return new CachedSchemaRegistryClient(urls[0], 10);
    }

    static CachedSchemaRegistryClient reader() {
        return new CachedSchemaRegistryClient(urls[1], 10);
    }

    static void expect(Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    static void expectError(int code, Callable<?> request) throws Exception {
        try {
            throw new AssertionError("expected error " + code + ", but got " + request.call());
        } catch (RestClientException error) {
            expect(code, error.getErrorCode());
        }
    }
}
