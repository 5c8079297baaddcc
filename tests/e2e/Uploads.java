import java.io.FileInputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Uploads on new connections, and prints the protocol and the body of each response. Arguments: URL, certificate, count, bytes. */
public class Uploads {
    public static void main(String[] arguments) throws Exception {
        var store = KeyStore.getInstance("JKS");
        store.load(null, null);
        try (var certificate = new FileInputStream(arguments[1])) {
            store.setCertificateEntry("site", CertificateFactory.getInstance("X.509").generateCertificate(certificate));
        }
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);

        var body = HttpRequest.BodyPublishers.ofByteArray(new byte[Integer.parseInt(arguments[3])]);
        for (int upload = 0; upload < Integer.parseInt(arguments[2]); upload++) {
            var client = HttpClient.newBuilder().sslContext(tls).build();
            var request = HttpRequest.newBuilder(URI.create(arguments[0])).timeout(Duration.ofSeconds(30));
            // The first request completes the exchange of SETTINGS.
            client.send(request.build(), BodyHandlers.discarding());
            var response = client.send(request.POST(body).build(), BodyHandlers.ofString());
            System.out.println(response.version() + " " + response.body());
        }
    }
}
