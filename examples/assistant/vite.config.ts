import react from "@vitejs/plugin-react";
import { defineConfig } from "vite";

export default defineConfig({ root: "page", plugins: [react()], build: { chunkSizeWarningLimit: 1000 } });
