import jakarta.servlet.http.*;
import java.nio.file.Path;

import org.apache.catalina.servlets.DefaultServlet;
import org.apache.catalina.startup.Tomcat;
import org.apache.catalina.webresources.DirResourceSet;
import org.apache.catalina.webresources.StandardRoot;

/** Runs either version of the desk in Tomcat, which finds its endpoints by their annotations. */
public class Main {
    public static void main(String[] args) throws Exception {
        var tomcat = new Tomcat();
        tomcat.setPort(Integer.parseInt(System.getenv().getOrDefault("PORT", "3000")));
        // Anyone who could reach this port directly could forge Ringpost-Key.
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        tomcat.setAddDefaultWebXmlToWebapp(false);

        var context = tomcat.addWebapp("", Path.of("page").toAbsolutePath().toString());
        var files = new StandardRoot(context);
        var classes = Path.of("classes").toAbsolutePath().toString();
        files.addPreResources(new DirResourceSet(files, "/WEB-INF/classes", classes, "/"));
        context.setResources(files);
        context.addWelcomeFile("index.html");
        context.addMimeMapping("html", "text/html");
        Tomcat.addServlet(context, "page", new DefaultServlet()).addMapping("/");
        Tomcat.addServlet(context, "health", new HttpServlet() {
            protected void doGet(HttpServletRequest in, HttpServletResponse out) {
                out.setStatus(204);
            }
        }).addMapping("/healthz");

        tomcat.start();
        tomcat.getServer().await();
    }
}
